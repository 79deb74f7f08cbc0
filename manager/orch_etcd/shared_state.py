"""The reads and transactions through which the managers share a log and elect a leader."""

import contextlib
import json
import math
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from orch_consensus.errors import ExternalDatastoreError
from orch_consensus.membership import SnapshotMeta
from orch_etcd.client import BULK_ATTEMPT_S, EtcdClient
from orch_etcd.errors import Obsolete
from orch_etcd.keyspace import RESTORE_ADVICE, Keyspace, damaged, delete, end_of, has_value, is_unchanged, put
from orch_etcd.records import Record, SnapshotManifest
from orch_proto import defaults
from orch_proto import etcd_pb2 as etcd

FORMAT = 1
#: Records per read. A full page stays below the size limit of a response.
_PAGE_RECORDS = 64
#: More meta keys than this are somebody else's.
_META_KEYS = 4096
_PART_BYTES = defaults.MIB


@dataclass(frozen=True, slots=True)
class Leader:
    """The holder of the leader's key."""

    raft_id: int
    term: int
    lease_id: int

    @property
    def fence(self) -> bytes:
        """The value of the key."""
        return b"%d %d" % (self.raft_id, self.term)


@dataclass(frozen=True, slots=True)
class View:
    """The meta keys at one revision of etcd. Revisions count everybody's writes, and are unrelated to indexes."""

    revision: int
    term: int
    term_revision: int
    leader: Leader | None
    #: The lease of each running manager, by its Raft ID.
    alive: Mapping[int, int]
    #: The followers that suspect that the leader's process has ended, and have had no answer.
    prober_ids: frozenset[int]
    snapshot: SnapshotManifest
    snapshot_revision: int
    last_index: int
    last_term: int


class SharedState:
    """One cluster's state in etcd. All methods raise `ExternalDatastoreError`."""

    def __init__(self, client: EtcdClient, keys: Keyspace) -> None:
        self.client = client
        self.keys = keys

    async def view(self) -> View:
        """Reads the meta keys, and checks that they belong to this cluster and that the encryption key fits."""
        keys = self.keys
        response = await self.client.get(keys.meta, end_of(keys.meta), limit=_META_KEYS)
        found = {item.key: item for item in response.kvs}
        if len(found) >= _META_KEYS:
            raise damaged(keys.meta + b"*")
        if keys.state not in found:
            raise ExternalDatastoreError(
                f"etcd holds no cluster under {keys.prefix}", f"check the endpoints, or {RESTORE_ADVICE}"
            )
        if describe(found[keys.state])["id"] != keys.state_id:
            raise ExternalDatastoreError(
                f"etcd holds another cluster's state under {keys.prefix}",
                "check the endpoints. If a backup was restored, this node returns as a worker once it reaches the new "
                "manager. If the cluster was replaced, run `orch cluster leave --force` and join again",
            )
        try:
            snapshot = SnapshotManifest.from_bytes(keys.decrypt(keys.manifest, found[keys.manifest].value))
            (term,) = keys.verify(found[keys.term])
            last_index, last_term = keys.verify(found[keys.written])
            leased = {key: item.lease for key, item in found.items() if item.lease}  # others would never expire
            leader = None
            if keys.leader in leased:
                raft_id, leader_term = map(int, found[keys.leader].value.split())
                leader = Leader(raft_id, term, leased[keys.leader]) if leader_term == term else None
            return View(
                revision=response.header.revision,
                term=term,
                term_revision=found[keys.term].mod_revision,
                leader=leader,
                alive={int(key[len(keys.alive) :]): leased[key] for key in leased if key.startswith(keys.alive)},
                prober_ids=frozenset(int(key[len(keys.probes) :]) for key in found if key.startswith(keys.probes)),
                snapshot=snapshot,
                snapshot_revision=found[keys.manifest].mod_revision,
                last_index=last_index,
                last_term=last_term,
            )
        except (KeyError, ValueError):
            raise damaged(keys.meta + b"*") from None

    # ---- elections -------------------------------------------------------------------------------

    async def register(self, raft_id: int, lease_id: int) -> None:
        """Announces that a manager runs and has the state, for as long as its lease lasts."""
        with contextlib.suppress(Obsolete):
            await self.client.transact([], [put(self.keys.alive_key(raft_id), b"", lease_id)])

    async def elect(self, view: View, leader: Leader, *conditions: etcd.Compare) -> None:
        """Installs a leader, unless there has been an election since `view`. This fences off the previous one."""
        keys = self.keys
        with contextlib.suppress(Obsolete):
            await self.client.transact(
                [is_unchanged(keys.term, view.term_revision), *conditions],
                [
                    put(keys.term, keys.sign(keys.term, leader.term)),
                    put(keys.leader, leader.fence, leader.lease_id),
                    delete(keys.probes, end_of(keys.probes)),
                ],
            )

    async def probe(self, leader: Leader, raft_id: int) -> etcd.Compare:
        """Asks a leader to show that it is running, and returns the condition that it has not done so."""
        keys = self.keys
        await self.client.transact([has_value(keys.leader, leader.fence)], [put(keys.probe(raft_id), leader.fence)])
        return has_value(keys.probe(raft_id), leader.fence)

    async def answer_probes(self) -> None:
        """Shows that the leader is running."""
        await self.client.delete(self.keys.probes, end_of(self.keys.probes))

    # ---- the log ---------------------------------------------------------------------------------

    async def append(self, leader: Leader, record: Record, ciphertext: bytes) -> bool:
        """Appends a record if the leader still leads and the log ends just before it.

        Returns False otherwise, which includes that an earlier attempt has appended it.
        """
        keys = self.keys
        first, last = record.entries[0], record.entries[-1]
        return await self.client.transact(
            [
                has_value(keys.leader, leader.fence),
                has_value(keys.written, keys.sign(keys.written, first.index - 1, record.previous_term)),
            ],
            [
                put(keys.record(first.index), ciphertext),
                put(keys.written, keys.sign(keys.written, last.index, last.term)),
            ],
        )

    async def records_from(self, index: int) -> Sequence[etcd.KeyValue]:
        """Returns the next page of encrypted records."""
        keys = self.keys
        return (
            await self.client.get(keys.record(index), end_of(keys.log), limit=_PAGE_RECORDS, attempt_s=BULK_ATTEMPT_S)
        ).kvs

    # ---- snapshots -------------------------------------------------------------------------------

    async def read_snapshot(self, manifest: SnapshotManifest) -> bytes | None:
        """Returns the data of a snapshot, or None if a part is missing."""
        parts = []
        for number in range(manifest.parts):
            key = self.keys.part(manifest, number)
            found = (await self.client.get(key, attempt_s=BULK_ATTEMPT_S)).kvs
            if not found:
                return None
            parts.append(self.keys.decrypt(key, found[0].value))
        return b"".join(parts)

    async def write_parts(self, meta: SnapshotMeta, data: bytes) -> SnapshotManifest:
        """Stores the data of a snapshot. It has no effect until its manifest is written."""
        manifest = SnapshotManifest(meta, secrets.token_hex(8), parts=math.ceil(len(data) / _PART_BYTES))
        try:
            for number in range(manifest.parts):
                key = self.keys.part(manifest, number)
                ciphertext = self.keys.encrypt(key, data[number * _PART_BYTES : (number + 1) * _PART_BYTES])
                await self.client.transact([], [put(key, ciphertext)], attempt_s=BULK_ATTEMPT_S)
        except ExternalDatastoreError:
            await self.discard_parts(manifest)
            raise
        return manifest

    async def discard_parts(self, manifest: SnapshotManifest) -> None:
        """Deletes the data of a snapshot that will never be used. If that fails, a later snapshot deletes it."""
        with contextlib.suppress(ExternalDatastoreError):
            await self.client.delete(self.keys.parts(manifest), end_of(self.keys.parts(manifest)))

    def switch_to(self, manifest: SnapshotManifest) -> list[etcd.RequestOp]:
        """Returns the operations that make a snapshot the only one."""
        keys = self.keys
        parts = self.keys.parts(manifest)
        return [
            put(keys.manifest, keys.encrypt(keys.manifest, manifest.to_bytes())),
            delete(keys.snapshots, parts),
            delete(end_of(parts), end_of(keys.snapshots)),
        ]

    async def commit_snapshot(self, leader: Leader, view: View, manifest: SnapshotManifest) -> None:
        """Replaces the snapshot of `view`, and trims the log up to it. Slow followers still find the entries since."""
        keys = self.keys
        await self.client.transact(
            [has_value(keys.leader, leader.fence), is_unchanged(keys.manifest, view.snapshot_revision)],
            [*self.switch_to(manifest), delete(keys.log, keys.record(view.snapshot.meta.index + 1))],
        )

    async def trim(self, view: View) -> None:
        """Deletes the entries that the snapshot of `view` contains. Any manager may do this, even if etcd is full."""
        await self.client.delete(self.keys.log, self.keys.record(view.snapshot.meta.index + 1))


def describe(item: etcd.KeyValue) -> dict[str, str]:
    """Decodes the key `state` into the ID of the state and that of its cluster, as "id" and "cluster"."""
    try:
        fields = json.loads(item.value)
        if fields["format"] == FORMAT:
            return {name: str(fields[name]) for name in ("id", "cluster")}
    except (ValueError, KeyError, TypeError, RecursionError):
        raise damaged(item.key) from None
    raise ExternalDatastoreError("the state in etcd was written by a newer version of orch", "install that version")

"""The etcd reads and transactions through which the managers share a log and elect a leader."""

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
#: How many records one read fetches. A full page stays below the size limit of a response.
_PAGE_RECORDS = 64
#: The most meta keys that are read. orch never writes this many, so reaching the limit is reported as damage.
_META_KEYS = 4096
_PART_BYTES = defaults.MIB


@dataclass(frozen=True, slots=True)
class Leader:
    """The manager that the leader's key in etcd names, with its term and the lease of that key."""

    raft_id: int
    term: int
    lease_id: int

    @property
    def fence(self) -> bytes:
        """The fencing token: the value of the leader's key, on which the leader's writes are conditional."""
        return b"%d %d" % (self.raft_id, self.term)


@dataclass(frozen=True, slots=True)
class View:
    """One consistent read of the meta keys in etcd: the term, leader, live managers, snapshot and log end.

    The fields named `revision` are etcd revisions. They count the writes of all of etcd's clients, and are unrelated to
    log indexes.
    """

    revision: int
    term: int
    term_revision: int
    leader: Leader | None
    #: The lease ID of each running manager, by its Raft ID.
    alive: Mapping[int, int]
    #: The Raft IDs of the followers that suspect that the leader's process has exited, and whose probes are unanswered.
    prober_ids: frozenset[int]
    snapshot: SnapshotManifest
    snapshot_revision: int
    last_index: int
    last_term: int


class SharedState:
    """The operations on one cluster's state in etcd: elections, the log and snapshots.

    All methods that call etcd raise `ExternalDatastoreError` on failure.
    """

    def __init__(self, client: EtcdClient, keys: Keyspace) -> None:
        self.client = client
        self.keys = keys

    async def view(self) -> View:
        """Reads the meta keys from etcd in one linearizable read, and returns them as a `View`.

        It also checks that the keys belong to this cluster, and that this manager's encryption key decrypts them.
        """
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
            # Ignore leader and alive keys that have no lease, because they would never expire.
            leased = {key: item.lease for key, item in found.items() if item.lease}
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
        except KeyError, ValueError:
            raise damaged(keys.meta + b"*") from None

    # ---- elections -------------------------------------------------------------------------------

    async def register(self, raft_id: int, lease_id: int) -> None:
        """Writes a manager's alive key, which shows that the manager is running and has loaded the state.

        The key disappears when the lease ends. Nothing is written if the lease has already expired.
        """
        with contextlib.suppress(Obsolete):
            await self.client.transact([], [put(self.keys.alive_key(raft_id), b"", lease_id)])

    async def elect(self, view: View, leader: Leader, *conditions: etcd.Compare) -> None:
        """Writes a new leader and term to etcd, unless there has been an election since `view` was read.

        Any extra `conditions` must hold too. Replacing the leader's key fences the previous leader, whose writes are
        conditional on that key.
        """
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
        """Writes a follower's probe key, which asks the leader to prove that it is running by deleting it.

        Returns a transaction condition that holds for as long as the leader has not answered the probe.
        """
        keys = self.keys
        await self.client.transact([has_value(keys.leader, leader.fence)], [put(keys.probe(raft_id), leader.fence)])
        return has_value(keys.probe(raft_id), leader.fence)

    async def answer_probes(self) -> None:
        """Deletes all probe keys, which shows the followers that the leader is still running."""
        await self.client.delete(self.keys.probes, end_of(self.keys.probes))

    # ---- the log ---------------------------------------------------------------------------------

    async def append(self, leader: Leader, record: Record, ciphertext: bytes) -> bool:
        """Appends a record to the log in etcd, if `leader` still leads and the log ends just before the record.

        Returns whether the record was appended. The result is also False if an earlier, unanswered attempt has already
        appended it.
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
        """Returns one page of the encrypted log records that start at or after this index."""
        keys = self.keys
        return (
            await self.client.get(keys.record(index), end_of(keys.log), limit=_PAGE_RECORDS, attempt_s=BULK_ATTEMPT_S)
        ).kvs

    # ---- snapshots -------------------------------------------------------------------------------

    async def read_snapshot(self, manifest: SnapshotManifest) -> bytes | None:
        """Downloads and decrypts the data of a snapshot. Returns None if one of its parts is missing."""
        parts = []
        for number in range(manifest.parts):
            key = self.keys.part(manifest, number)
            found = (await self.client.get(key, attempt_s=BULK_ATTEMPT_S)).kvs
            if not found:
                return None
            parts.append(self.keys.decrypt(key, found[0].value))
        return b"".join(parts)

    async def write_parts(self, meta: SnapshotMeta, data: bytes) -> SnapshotManifest:
        """Uploads a snapshot's data to etcd in encrypted parts, and returns the manifest that describes them.

        The snapshot is not used until the manifest is written too.
        """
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
        """Deletes the parts of a snapshot that will never be used.

        Errors are ignored, because the next successful snapshot also deletes the parts.
        """
        with contextlib.suppress(ExternalDatastoreError):
            await self.client.delete(self.keys.parts(manifest), end_of(self.keys.parts(manifest)))

    def switch_to(self, manifest: SnapshotManifest) -> list[etcd.RequestOp]:
        """Returns the etcd operations that make a snapshot current and delete the parts of all other snapshots."""
        keys = self.keys
        parts = self.keys.parts(manifest)
        return [
            put(keys.manifest, keys.encrypt(keys.manifest, manifest.to_bytes())),
            delete(keys.snapshots, parts),
            delete(end_of(parts), end_of(keys.snapshots)),
        ]

    async def commit_snapshot(self, leader: Leader, view: View, manifest: SnapshotManifest) -> None:
        """Makes an uploaded snapshot the current one, and trims the log up to the previous snapshot.

        The entries since the previous snapshot are kept for slow followers. Nothing changes unless `leader` still leads
        and the current snapshot is still the one in `view`.
        """
        keys = self.keys
        await self.client.transact(
            [has_value(keys.leader, leader.fence), is_unchanged(keys.manifest, view.snapshot_revision)],
            [*self.switch_to(manifest), delete(keys.log, keys.record(view.snapshot.meta.index + 1))],
        )

    async def trim(self, view: View) -> None:
        """Deletes the log records that the current snapshot in `view` already covers.

        Any manager may call this, and it works even if etcd is full.
        """
        await self.client.delete(self.keys.log, self.keys.record(view.snapshot.meta.index + 1))


def describe(item: etcd.KeyValue) -> dict[str, str]:
    """Decodes the `_meta/state` key into a dict with the state's ID ("id") and the cluster's ("cluster").

    Raises:
        ExternalDatastoreError: The value is malformed, or a newer version of orch wrote it.
    """
    try:
        fields = json.loads(item.value)
        if fields["format"] == FORMAT:
            return {name: str(fields[name]) for name in ("id", "cluster")}
    except ValueError, KeyError, TypeError, RecursionError:
        raise damaged(item.key) from None
    raise ExternalDatastoreError("the state in etcd was written by a newer version of orch", "install that version")

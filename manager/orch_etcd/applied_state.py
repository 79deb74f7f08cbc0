"""Applies the log in etcd to this manager's state machine, restoring a snapshot when necessary."""

import asyncio
import io
import time
from collections.abc import Iterable

from orch_consensus.applier import Applier
from orch_consensus.datastore import Observer, StateMachine
from orch_consensus.entries import EntryKind
from orch_consensus.membership import Membership
from orch_consensus.proposals import ProposalTracker
from orch_etcd.errors import LogRewound
from orch_etcd.keyspace import damaged
from orch_etcd.records import Record, SnapshotManifest, decode_change
from orch_etcd.shared_state import SharedState, View
from orch_proto import etcd_pb2 as etcd
from orch_support import loggers

_log = loggers.get("etcd")


class AppliedState:
    """This manager's in-memory copy of the state: the state machine, the membership and the log position.

    The leader and the followers both advance it by applying records, which are the batches of entries stored in etcd.
    Only one asyncio task may change it at a time.
    """

    def __init__(self, machine: StateMachine, observer: Observer) -> None:
        self.machine = machine
        self._observer = observer
        self.proposals = ProposalTracker()
        self.applied = Applier(machine, self.proposals, index=0, term=0)
        self.membership = Membership(())
        #: The first index of the last record that was applied.
        self._record_index = 0

    def apply(self, record: Record) -> None:
        """Applies the entries of the next log record, and resolves their proposals.

        Raises:
            LogRewound: The record does not continue the applied entries. The process must exit.
            ApplyFailed: The state machine raised an exception. The process must exit.
        """
        if record.previous_term != self.applied.term:
            raise LogRewound
        for entry in record.entries:
            if entry.kind is EntryKind.MEMBERSHIP:
                self.membership = self.membership.after(decode_change(entry.data))
        self._record_index = record.entries[0].index
        self.applied.add(record.entries)
        while self.applied.apply_some():
            pass

    async def apply_encrypted(self, state: SharedState, items: Iterable[etcd.KeyValue]) -> bool:
        """Decrypts and applies the records in `items` that continue the log, and returns whether any did.

        Records that were already applied, or that come after a gap, are skipped.
        """
        before = self.applied.index
        for item in items:
            index = self.applied.index + 1
            if item.value and item.key == state.keys.record(index):
                self.apply(Record.from_bytes(index, state.keys.decrypt(item.key, item.value)))
                await asyncio.sleep(0)
        return self.applied.index > before

    async def catch_up(self, state: SharedState, view: View) -> None:
        """Reads and applies the log up to the last index in `view`, starting from a snapshot if necessary.

        Raises:
            ExternalDatastoreError: etcd cannot be read, or a key is missing or was altered.
            LogRewound, ApplyFailed: The process must exit.
        """
        applied = self.applied
        while applied.index < view.last_index:
            if applied.index:  # a manager without any state always starts from the snapshot
                page = await state.records_from(applied.index + 1)
                if await self.apply_encrypted(state, page):
                    continue
            snapshot = (await state.view()).snapshot
            if snapshot.meta.index <= applied.index:
                # Neither the log nor the snapshot continues the local state, so etcd either has a different history or
                # has lost a key.
                if not await self._is_in_etcd(state, snapshot):
                    raise LogRewound
                raise damaged(state.keys.record(applied.index + 1))
            # A manager without state installs the snapshot together with the rest of the log, because the snapshot
            # alone may be older than the state that this manager had before its restart.
            missing = await self._restore(state, snapshot, 0 if applied.index else view.last_index)
            # A missing key is only damage if the snapshot is unchanged. Otherwise the leader has trimmed the key
            # meanwhile, and the next iteration starts over.
            if missing and (await state.view()).snapshot == snapshot:
                raise damaged(missing)
        if applied.index == view.last_index and applied.term != view.last_term:
            raise LogRewound

    async def _is_in_etcd(self, state: SharedState, snapshot: SnapshotManifest) -> bool:
        """Returns whether the last entry that this manager applied is part of the history in etcd.

        That is the case if etcd's snapshot, or its copy of the last applied record, ends with the same index and term.
        """
        found = (await state.client.get(state.keys.record(self._record_index))).kvs
        records = [Record.from_bytes(self._record_index, state.keys.decrypt(item.key, item.value)) for item in found]
        ends = [(record.entries[-1].index, record.entries[-1].term) for record in records]
        return (self.applied.index, self.applied.term) in [(snapshot.meta.index, snapshot.meta.term), *ends]

    async def _restore(self, state: SharedState, snapshot: SnapshotManifest, last_index: int) -> bytes | None:
        """Downloads a snapshot and the later records up to `last_index`, and installs them in one step.

        Returns None on success. If something is missing from etcd, installs nothing and returns the missing key or key
        prefix.
        """
        started_s = time.monotonic()
        data = await state.read_snapshot(snapshot)
        if data is None:
            return state.keys.parts(snapshot)
        records = []
        index = snapshot.meta.index + 1
        while index <= last_index:
            first = index
            for item in await state.records_from(first):
                if item.value and item.key == state.keys.record(index):
                    records.append(Record.from_bytes(index, state.keys.decrypt(item.key, item.value)))
                    index += len(records[-1].entries)
            if index == first:
                return state.keys.record(index)
        if data:  # The snapshot of a new cluster has no data, only a membership.
            install = await asyncio.to_thread(self.machine.restore, io.BytesIO(data))
            install()
            self._observer.snapshot_installed(time.monotonic() - started_s)
            _log.info("etcd.snapshot_installed", index=snapshot.meta.index, size_bytes=len(data))
        self.applied.restored(snapshot.meta)
        self.membership = snapshot.meta.membership
        for record in records:
            self.apply(record)
        return None

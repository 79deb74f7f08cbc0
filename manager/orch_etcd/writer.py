"""The leader's writes to etcd: appending proposals to the log, and saving snapshots."""

import asyncio
import contextlib
import io
import time
from collections.abc import Callable
from dataclasses import dataclass

from orch_consensus.datastore import Observer
from orch_consensus.entries import Entry, EntryKind
from orch_consensus.errors import ExternalDatastoreError, NotLeader, ProposalError
from orch_consensus.membership import SnapshotMeta
from orch_consensus.proposals import Proposal
from orch_etcd.applied_state import AppliedState
from orch_etcd.errors import LeadershipLost, QuotaExceeded
from orch_etcd.records import Record
from orch_etcd.shared_state import Leader, SharedState
from orch_proto import defaults
from orch_support import loggers

_log = loggers.get("etcd")
_BATCH_ENTRIES = 1024
_FULL_RETRY_S = 0.2
_FINISH_S = 1.0


@dataclass(frozen=True, slots=True)
class EtcdOptions:
    """The tunable settings of the etcd datastore."""

    #: The time to live of a manager's lease, and so how long the followers wait for a leader whose host is down or cut
    #: off.
    lease_s: int = defaults.ETCD_LEASE_MS // 1000
    #: Maximum size of a proposal, and of a batch.
    max_proposal_bytes: int = defaults.ENTRY_BYTES
    #: Maximum number of queued proposals. Limits memory use.
    max_waiting_proposals: int = 4096
    #: How many entries are applied between snapshots. The log keeps up to twice as many.
    snapshot_every_entries: int = defaults.SNAPSHOT_INTERVAL_ENTRIES
    #: How much entry data is applied between snapshots. A lower limit applies if etcd's quota is small.
    snapshot_every_bytes: int = defaults.SNAPSHOT_INTERVAL_BYTES


class MembershipProposal(Proposal):
    """A proposal whose data is a membership change."""

    __slots__ = ()


class Writer:
    """Appends proposals to the log in etcd and saves snapshots, on behalf of one leader in one term.

    Args:
        state: The cluster's state in etcd.
        local: This manager's copy of the state, with the queue of proposals.
        leader: This manager's identity as the leader, which fences the writes.
        observer: Receives metrics.
        on_applied: Called after each record has been appended and applied.
    """

    def __init__(
        self,
        state: SharedState,
        local: AppliedState,
        leader: Leader,
        observer: Observer,
        on_applied: Callable[[], None],
    ) -> None:
        self._state = state
        self._local = local
        self.leader = leader
        self._observer = observer
        self._on_applied = on_applied
        #: The event that wakes the writer. Whoever queues a proposal must set it.
        self.work = asyncio.Event()
        self._is_idle = asyncio.Event()

    async def run(self, max_batch_bytes: int) -> None:
        """Appends the queued proposals to the log and applies them, one batch at a time, until cancelled.

        Raises:
            LeadershipLost: Another manager leads.
            ExternalDatastoreError: etcd does not answer. The term must end, because the last batch may still reach
                etcd.
        """
        proposals, applied = self._local.proposals, self._local.applied
        while True:
            self._is_idle.set()
            await self.work.wait()
            self.work.clear()
            self._is_idle.clear()
            while batch := proposals.take_batch(_BATCH_ENTRIES, max_batch_bytes):
                proposals.written(batch, applied.index + 1, self.leader.term)
                entries = [Entry(each.index, each.term, _kind(each), each.data) for each in batch]
                record = Record(entries, previous_term=applied.term)
                if await self._append(record, batch):
                    self._local.apply(record)
                    self._on_applied()

    async def wait_idle(self) -> None:
        """Waits briefly for the write in progress to finish, so that its proposers learn the outcome."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_FINISH_S):
                await self._is_idle.wait()

    async def _append(self, record: Record, batch: list[Proposal]) -> bool:
        """Writes a record to the log in etcd, and returns True once the record is known to be stored.

        If etcd is full and the record can never be stored, this fails the proposals in `batch` and returns False. If an
        earlier attempt may still take effect, it keeps retrying.

        Raises:
            LeadershipLost: etcd refused the write because this manager's term is over.
        """
        state, proposals = self._state, self._local.proposals
        index = record.entries[0].index
        key = state.keys.record(index)
        ciphertext = state.keys.encrypt(key, record.to_bytes())
        may_arrive = False
        while True:
            started_s = time.monotonic()
            full: QuotaExceeded | None = None
            try:
                if await state.append(self.leader, record, ciphertext):
                    self._observer.synced(time.monotonic() - started_s, len(batch), len(ciphertext))
                    return True
            except QuotaExceeded as error:
                full = error
                may_arrive = may_arrive or error.was_repeated
            # Read the key back, because a refusal is not conclusive: an unanswered attempt may have succeeded, and etcd
            # may apply a write although it reports that it is full.
            found = [item.value for item in (await state.client.get(key)).kvs]
            if found == [ciphertext]:
                return True
            if full is None:  # A condition of the transaction failed, so this term is over.
                # Report a definite failure only if the record was certainly not written. If a later leader may have
                # trimmed it, the outcome is unknown.
                if found or (await state.view()).last_index == index - 1:
                    self._refuse(batch, NotLeader(None, self.leader.raft_id))
                raise LeadershipLost
            if not may_arrive:
                self._refuse(batch, full)
                return False
            # An unanswered attempt may still take effect, so no other record can be written at this index. Fail the
            # pending proposals, and keep retrying this record.
            proposals.drop_in_flight(str(full))
            proposals.refuse_waiting(full)
            await asyncio.sleep(_FULL_RETRY_S)

    def _refuse(self, batch: list[Proposal], error: ProposalError) -> None:
        for proposal in batch:
            proposal.fail(error)
        self._local.proposals.drop_in_flight(str(error))

    async def save_snapshot(self, *, compact: bool) -> bool:
        """Saves a snapshot of the local state to etcd and trims the log. Returns whether that succeeded.

        If `compact` is set, it also compacts etcd's history. Errors from etcd are only logged and counted.
        """
        state, local = self._state, self._local
        started_s = time.monotonic()
        meta = SnapshotMeta(local.applied.index, local.applied.term, local.membership)
        stream = io.BytesIO()
        await asyncio.to_thread(local.machine.snapshot(), stream)
        try:
            # Read the view before uploading. If an earlier attempt commits late, it deletes the new parts, and the
            # outdated view then makes this attempt's commit fail.
            view = await state.view()
            manifest = await state.write_parts(meta, stream.getvalue())
            await state.commit_snapshot(self.leader, view, manifest)
            view = await state.view()
            if view.snapshot != manifest:
                return False
            if compact:
                await state.client.compact(view.revision)
        except ExternalDatastoreError as error:
            _log.warning("etcd.snapshot_failed", index=meta.index, reason=error)
            self._observer.snapshot_failed()
            return False
        _log.info("etcd.snapshot_saved", index=meta.index, size_bytes=stream.tell())
        self._observer.snapshot_written(time.monotonic() - started_s, stream.tell())
        return True


def _kind(proposal: Proposal) -> EntryKind:
    return EntryKind.MEMBERSHIP if isinstance(proposal, MembershipProposal) else EntryKind.COMMAND

"""The `Datastore` that keeps its log in etcd."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

from orch_consensus.datastore import (
    Applied,
    DatastoreStatus,
    LeadershipChange,
    Member,
    MembershipChange,
    Observer,
    PeerProgress,
    Role,
    StateMachine,
)
from orch_consensus.errors import (
    DatastoreStopped,
    ExternalDatastoreError,
    FatalError,
    MembershipError,
    NotLeader,
    ProposalError,
    ProposalOutcomeUnknown,
    ProposalQueueFull,
    ProposalTooLarge,
    ReadUnconfirmed,
    StateLocked,
    UnexpectedDatastoreError,
)
from orch_consensus.leadership import LeadershipFeed
from orch_consensus.proposals import Proposal
from orch_etcd.applied_state import AppliedState
from orch_etcd.connection import EtcdConnection
from orch_etcd.coordinator import Coordinator, run_together
from orch_etcd.errors import QuotaExceeded
from orch_etcd.quorum import EtcdQuorum
from orch_etcd.records import encode_change
from orch_etcd.writer import EtcdOptions, MembershipProposal, Writer
from orch_proto.datastore_pb2 import DatastoreAccess
from orch_support import loggers

_log = loggers.get("etcd")
_READ_TIMEOUT_S = 10.0
#: How long a stopping datastore waits for etcd to revoke its lease.
_STOP_S = 1.0


class EtcdDatastore:
    """A `Datastore` that keeps the log in etcd and elects the leader there.

    It must be used from a single event loop.

    Args:
        directory: The state directory, set up by `directory.write_directory`.
        state_machine: Receives the committed entries.
        options: Limits and intervals.
        observer: Receives metrics.
        unlock_key: Decrypts the key file, if autolock is on.
    """

    quorum = EtcdQuorum()
    _connection: EtcdConnection
    _coordinator: Coordinator

    def __init__(
        self,
        directory: Path,
        state_machine: StateMachine,
        *,
        options: EtcdOptions | None = None,
        observer: Observer | None = None,
        unlock_key: bytes | None = None,
    ) -> None:
        self._directory = directory
        self._options = options or EtcdOptions()
        self._observer = observer or Observer()
        self._unlock_key = unlock_key
        self._local = AppliedState(state_machine, self._observer)
        self._feed = LeadershipFeed()
        self._task: asyncio.Task[None] | None = None
        self._stopping = asyncio.Event()
        self._stopped = asyncio.Event()
        self._failure: FatalError | StateLocked | None = None

    @property
    def access(self) -> DatastoreAccess:
        """The etcd settings, state ID and encryption key that another manager needs to join this cluster.

        Only valid once the state has been read.
        """
        return self._connection.access

    # ---- lifecycle -------------------------------------------------------------------------------

    async def start(self) -> None:
        """Starts the datastore: loads the state from etcd, and becomes the leader if there is none.

        If etcd cannot be used, the datastore starts without the state, reports the cause in its status and keeps
        retrying.
        """
        if self._task is not None or self._stopping.is_set():
            raise DatastoreStopped("a datastore can only be started once")
        self._connection = EtcdConnection(self._directory, self._unlock_key)
        self._coordinator = Coordinator(self._connection, self._local, self._feed, self._options, self._observer)
        self._task = asyncio.create_task(self._run(), name="etcd")
        await run_together(self._coordinator.has_started.wait(), self.wait_stopped())
        status = self.status()
        _log.info(
            "etcd.started", member=f"{status.member_id:x}", role=status.role.value, applied_index=status.applied_index
        )

    async def stop(self) -> None:
        """Stops the datastore, after giving the write in progress a moment to finish.

        This manager's lease is revoked, so that another manager can take over as the leader at once.
        """
        self._stopping.set()
        if self._task is None:
            self._feed.close()
            self._stopped.set()
        await self._stopped.wait()

    async def wait_stopped(self) -> None:
        """Waits for the datastore to stop, and raises the `FatalError` if it failed."""
        await self._stopped.wait()
        if self._failure is not None:
            raise self._failure

    async def _run(self) -> None:
        connection, coordinator = self._connection, self._coordinator
        try:
            await run_together(
                coordinator.run(),
                coordinator.lease.keep_alive(lambda: coordinator.problem is None, coordinator.refresh),
                connection.maintain(),
                connection.save_terms(),
                self._wait_for_stop(),
            )
        except Exception as error:
            self._failure = error if isinstance(error, FatalError | StateLocked) else UnexpectedDatastoreError(error)
            _log.error("etcd.failed", error=self._failure)
        finally:
            self._stopping.set()
            coordinator.fail_readers(self._stopped_error())
            self._feed.close()
            with contextlib.suppress(ExternalDatastoreError, TimeoutError):
                async with asyncio.timeout(_STOP_S):
                    await coordinator.lease.revoke()
            await connection.close()
            self._stopped.set()

    async def _wait_for_stop(self) -> None:
        await self._stopping.wait()
        self._local.proposals.refuse_waiting(self._stopped_error())
        if self._coordinator.writer is not None:
            await self._coordinator.writer.wait_idle()

    # ---- writing and reading ---------------------------------------------------------------------

    async def propose(self, data: bytes, *, timeout_s: float) -> Applied:
        """Proposes an entry and waits until it is stored in etcd and applied locally.

        Raises the errors that `Datastore.propose` lists.
        """
        proposal = Proposal(data, asyncio.get_running_loop().create_future(), timeout_s)
        try:
            applied = await self._submit(proposal)
        except ProposalError as error:
            self._observer.proposal_failed(type(error).__name__)
            raise
        self._observer.committed(time.monotonic() - proposal.started_s)
        return applied

    async def _submit(self, proposal: Proposal) -> Applied:
        writer = self._require_leader()
        proposals = self._local.proposals
        if len(proposal.data) > self._options.max_proposal_bytes:
            raise ProposalTooLarge(len(proposal.data), self._options.max_proposal_bytes)
        if len(proposals.waiting) >= self._options.max_waiting_proposals:
            raise ProposalQueueFull(len(proposals.waiting))
        proposals.add(proposal)
        writer.work.set()
        try:
            async with asyncio.timeout(proposal.timeout_s):
                return await proposal.outcome
        except TimeoutError:
            raise ProposalOutcomeUnknown(f"it was not committed within {proposal.timeout_s:g} s") from None

    async def read_barrier(self, *, timeout_s: float = _READ_TIMEOUT_S) -> int:
        """Waits up to `timeout_s` until a local read is linearizable, and returns the applied index."""
        self._require_running()
        try:
            async with asyncio.timeout(timeout_s):
                return await self._coordinator.request_read()
        except TimeoutError:
            raise ReadUnconfirmed(self._coordinator.leadership.leader_id) from None

    @property
    def term(self) -> int:
        """The current term."""
        return 0 if self._task is None else self._coordinator.leadership.term

    @property
    def members(self) -> tuple[Member, ...]:
        """The current members."""
        return () if self._task is None else self._local.membership.members

    def status(self) -> DatastoreStatus:
        """Returns the current status."""
        if self._task is None:
            return DatastoreStatus.before_start()
        coordinator = self._coordinator
        membership = self._local.membership
        index = self._local.applied.index
        own_id = self._connection.member.raft_id
        view = coordinator.view
        external = self._connection.monitor.status
        alive = view.alive if view is not None else {}
        last_index = max(index, view.last_index if view is not None else 0)
        return DatastoreStatus(
            member_id=own_id,
            role=self._role(),
            term=coordinator.leadership.term,
            leader_id=coordinator.leadership.leader_id,
            commit_index=last_index,
            applied_index=index,
            last_index=last_index,
            last_snapshot_index=view.snapshot.meta.index if view is not None else 0,
            waiting_proposals=len(self._local.proposals),
            members=membership.members,
            # A manager lists itself as alive only after it has read the state, so being alive implies having caught up.
            peers=tuple(
                PeerProgress(
                    each.raft_id, match_index=0, reachable=each.raft_id in alive, caught_up=each.raft_id in alive
                )
                for each in membership.members
                if each.raft_id != own_id
            ),
            removed_ids=membership.removed_ids,
            failure=str(self._failure or ""),
            problem=coordinator.problem or (QuotaExceeded() if external.is_full else None),
            external=replace(external, file_problem=self._connection.file_problem),
        )

    def _role(self) -> Role:
        if self._failure is not None:
            return Role.FAILED
        if self._stopped.is_set():
            return Role.STOPPED
        return Role.LEADER if self._coordinator.writer is not None else Role.FOLLOWER

    def leadership(self) -> AsyncIterator[LeadershipChange]:
        """Yields the current leadership and then every change."""
        return self._feed.watch()

    async def change_membership(self, change: MembershipChange, *, timeout_s: float) -> Applied:
        """Proposes a membership change and waits until it is applied."""
        self._require_leader()
        is_busy = any(isinstance(proposal, MembershipProposal) for proposal in self._local.proposals)
        membership = self._local.membership
        reason = "another membership change is in progress" if is_busy else membership.refusal_reason(change)
        if reason:
            what = f"{change.action.value} member {change.member.raft_id:x}"
            raise MembershipError(f"cannot {what}: {reason}; nothing was changed", is_transient=is_busy)
        outcome = asyncio.get_running_loop().create_future()
        return await self._submit(MembershipProposal(encode_change(change), outcome, timeout_s))

    async def transfer_leadership(self, to_raft_id: int, *, timeout_s: float) -> None:
        """Makes another running voter the leader.

        Raises:
            MembershipError: The target cannot take over, or did not do so in time.
            ProposalError: This member is not the leader, or etcd cannot be used.
        """
        leader = self._require_leader().leader
        coordinator = self._coordinator
        what = f"cannot transfer leadership to member {to_raft_id:x}"
        if to_raft_id == leader.raft_id:
            raise MembershipError(f"{what}: it already leads; nothing was changed")
        if all(voter.raft_id != to_raft_id for voter in self._local.membership.voters):
            raise MembershipError(f"{what}: it is not a voter; nothing was changed")

        async def transfer() -> None:
            view = await self._connection.state.view()
            if view.leader == leader and to_raft_id in view.alive:
                await coordinator.elect(view, to_raft_id, view.alive[to_raft_id])
                async for change in self._feed.watch():
                    if change.leader_id == to_raft_id:
                        return

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                # Stop waiting when the datastore stops. Otherwise, closing the connections would cancel the caller's
                # task while it waits for etcd.
                await run_together(transfer(), self._stopping.wait())
        if coordinator.leadership.leader_id == to_raft_id:
            return
        raise MembershipError(f"{what}: it did not take over; check its log and its connection to etcd")

    async def set_unlock_key(self, unlock_key: bytes | None) -> None:
        """Encrypts the key file with an unlock key (autolock), or decrypts it if the key is None."""
        self._require_running()
        await self._connection.set_unlock_key(unlock_key)

    # ---- checks ----------------------------------------------------------------------------------

    def _stopped_error(self) -> DatastoreStopped:
        return DatastoreStopped("it was stopped" if self._failure is None else f"it failed ({self._failure})")

    def _require_running(self) -> None:
        if self._stopping.is_set():
            raise self._stopped_error()
        if self._task is None:
            raise DatastoreStopped("it was not started")

    def _require_leader(self) -> Writer:
        self._require_running()
        if self._coordinator.writer is None:
            raise NotLeader(self._coordinator.leadership.leader_id, self._connection.member.raft_id)
        return self._coordinator.writer

"""The embedded datastore: the `Datastore` that runs Raft inside a manager, for clusters of any size.

`EmbeddedDatastore` owns the resources: it opens the state directory, starts the `RaftLoop` and releases everything on
shutdown. The loop owns all Raft state.
"""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from orch_consensus.datastore import (
    Applied,
    DatastoreStatus,
    LeadershipChange,
    Member,
    MembershipChange,
    Observer,
    Role,
    StateMachine,
)
from orch_consensus.errors import (
    DatastoreStopped,
    FatalError,
    MembershipError,
    NotLeader,
    ProposalError,
    ReadUnconfirmed,
)
from orch_consensus.files import Files
from orch_consensus.leadership import LeadershipFeed
from orch_raft.core.config import CoreConfig
from orch_raft.core.messages import Message
from orch_raft.core.node import RaftNode
from orch_raft.core.ready import Recovered, RefusalReason, Refused
from orch_raft.event_loop import RaftLoop
from orch_raft.limits import TICKS_PER_HEARTBEAT, RaftOptions
from orch_raft.log_worker import LogWorker
from orch_raft.quorum import MajorityQuorum
from orch_raft.storage import RecoveredState, Storage, open_storage
from orch_raft.transport.interface import Transport
from orch_support import loggers

_log = loggers.get("raft")
#: How long a stopping leader waits for a leadership transfer.
_STOP_TRANSFER_TIMEOUT_S = 1.0
_READ_TIMEOUT_S = 10.0


class EmbeddedDatastore:
    """A `Datastore` built on the Raft core. It must be used from a single event loop.

    Args:
        directory: The state directory, set up by `storage.bootstrap_cluster` or `storage.prepare_joiner`.
        state_machine: Receives the committed entries.
        transport: Connects to the other members. Not needed for a single-member cluster.
        options: Limits and intervals.
        observer: Receives metrics.
        files: The file system. Defaults to the real one.
        unlock_key: Decrypts the key file.
        rng: Randomises the election timeout.
    """

    quorum = MajorityQuorum()

    def __init__(
        self,
        directory: Path,
        state_machine: StateMachine,
        *,
        transport: Transport | None = None,
        options: RaftOptions | None = None,
        observer: Observer | None = None,
        files: Files | None = None,
        unlock_key: bytes | None = None,
        rng: random.Random | None = None,
    ) -> None:
        self._directory = directory
        self._state_machine = state_machine
        self._transport = transport
        self._options = options or RaftOptions()
        self._observer = observer or Observer()
        self._files = files
        self._unlock_key = unlock_key
        self._rng = rng or random.SystemRandom()
        self._storage: Storage | None = None
        self._disk: LogWorker | None = None
        self._loop: RaftLoop | None = None
        self._member_id = 0
        self._stopping = False
        self._failure: FatalError | None = None
        self._stopped = asyncio.Event()
        self._leadership = LeadershipFeed()

    # ---- lifecycle -------------------------------------------------------------------------------

    async def start(self) -> None:
        """Recovers from disk and starts as a follower, or as the leader if this member is the only voter."""
        if self._disk is not None or self._stopping:
            raise DatastoreStopped("a datastore can only be started once")
        self._disk = LogWorker("raft-log")
        try:
            self._storage, recovered = await self._disk.run(self._open)
            loop = self._loop = await self._recover(recovered)
            await loop.start()
        except BaseException as error:
            if isinstance(error, FatalError):
                fail = self._record_failure if self._loop is None else self._loop.fail
                fail(error)
            await self._release()
            raise
        status = loop.status()
        _log.info(
            "raft.started",
            member=f"{self._member_id:x}",
            role=status.role.value,
            term=status.term,
            applied_index=status.applied_index,
            members=len(status.members),
            directory=self._directory,
        )

    async def stop(self) -> None:
        """Stops the datastore. A leader first tries to transfer its leadership."""
        if self._stopping:
            await self._stopped.wait()
            return
        await self._transfer_leadership_before_stop()
        self._stopping = True
        if self._loop is not None:
            await self._loop.finish(DatastoreStopped("the datastore was stopped"))
        await self._release()
        if self._loop is not None and self._failure is None:
            self._loop.mark_stopped()
        self._leadership.close()
        self._stopped.set()

    async def wait_stopped(self) -> None:
        """Waits for the datastore to stop, and raises the `FatalError` if it failed."""
        await self._stopped.wait()
        if self._failure is not None:
            raise self._failure

    # ---- writing and reading ---------------------------------------------------------------------

    async def propose(self, data: bytes, *, timeout_s: float) -> Applied:
        """Proposes an entry and waits until it is durable on a quorum and applied locally.

        Raises the errors that `Datastore.propose` lists.
        """
        try:
            proposal = self._require_leader().propose(data, timeout_s)
            applied = await proposal.outcome
        except ProposalError as error:
            self._observer.proposal_failed(type(error).__name__)
            raise
        self._observer.committed(time.monotonic() - proposal.started_s)
        return applied

    async def read_barrier(self, *, timeout_s: float = _READ_TIMEOUT_S) -> int:
        """Waits up to `timeout_s` until a local read is linearizable, and returns the applied index."""
        loop = self._require_running()
        try:
            async with asyncio.timeout(timeout_s):
                return await loop.request_read()
        except TimeoutError:
            raise ReadUnconfirmed(loop.leader_id) from None

    @property
    def term(self) -> int:
        """The current term."""
        return 0 if self._loop is None else self._loop.term

    @property
    def members(self) -> tuple[Member, ...]:
        """The current members."""
        return () if self._loop is None else self._loop.membership.members

    def status(self) -> DatastoreStatus:
        """Returns the current status."""
        loop = self._loop
        if loop is None:
            return DatastoreStatus.before_start(self._member_id, Role.STOPPED if self._failure is None else Role.FAILED)
        return loop.status()

    def leadership(self) -> AsyncIterator[LeadershipChange]:
        """Yields the current leadership and then every change."""
        return self._leadership.watch()

    async def change_membership(self, change: MembershipChange, *, timeout_s: float) -> Applied:
        """Proposes a membership change and waits until it is applied."""
        proposal = self._require_leader().propose_membership(change, timeout_s)
        if isinstance(proposal, Refused):
            raise self._refusal_error(f"{change.action.value} member {change.member.raft_id:x}", proposal)
        return await proposal.outcome

    async def transfer_leadership(self, to_raft_id: int, *, timeout_s: float) -> None:
        """Transfers leadership to another voter.

        Raises:
            MembershipError: The target cannot take over, or did not do so in time.
            NotLeader: This member is not the leader.
            DatastoreStopped: The datastore is not running.
        """
        loop = self._require_leader()
        if (refused := loop.transfer(to_raft_id)) is not None:
            raise self._refusal_error(f"transfer leadership to member {to_raft_id:x}", refused)
        try:
            async with asyncio.timeout(timeout_s):
                async for change in self._leadership.watch():
                    if change.leader_id == to_raft_id:
                        return
        except TimeoutError:
            pass
        raise MembershipError(
            f"cannot transfer leadership to member {to_raft_id:x}: it did not take over within {timeout_s:g} "
            "s; check its log and the network between the two managers"
        )

    # ---- keys ------------------------------------------------------------------------------------

    async def set_unlock_key(self, unlock_key: bytes | None) -> None:
        """Encrypts the key file with an unlock key (autolock), or stores it in plaintext if the key is None.

        Raises:
            DatastoreStopped: The datastore is not running.
            DurabilityLost: A disk operation failed.
        """
        self._require_running()
        storage, disk = self._opened()
        await disk.run(partial(storage.encrypt_keys, unlock_key))

    async def rotate_encryption_key(self) -> None:
        """Rotates the encryption key and waits until no file needs an older key.

        Raises:
            DatastoreStopped: The datastore is not running. An interrupted rotation resumes at the next start.
            DurabilityLost: A disk operation failed.
        """
        loop = self._require_running()
        storage, disk = self._opened()
        last_index = await disk.run(storage.rotate_encryption_key)
        await loop.retire_keys_after(last_index)
        self._require_running()

    # ---- the transport's receiver ----------------------------------------------------------------

    def messages_arrived(self, messages: Sequence[Message]) -> None:
        """Queues Raft messages from another member for the loop. They are dropped if it is not running."""
        if self._loop is not None and self._loop.running:
            self._loop.deliver(messages)

    async def wait_for_room(self) -> None:
        """Waits until the inbox can take more messages."""
        if self._loop is not None:
            await self._loop.wait_for_room()

    def unreachable(self, raft_id: int) -> None:
        """Tells the Raft core that the transport dropped messages to a member."""
        if self._loop is not None and self._loop.running:
            self._loop.report_unreachable(raft_id)

    def snapshot_sent(self, raft_id: int, *, ok: bool) -> None:
        """Tells the Raft core and the metrics whether the transport delivered a snapshot to a member."""
        self._observer.snapshot_sent(ok=ok)
        if self._loop is not None and self._loop.running:
            self._loop.report_snapshot(raft_id, ok=ok)

    def member(self, raft_id: int) -> Member | None:
        """Returns the member with this ID, or None if it is unknown."""
        return self._loop.membership.find(raft_id) if self._loop is not None else None

    def was_removed(self, raft_id: int) -> bool:
        """Returns whether a member was permanently removed."""
        return self._loop is not None and raft_id in self._loop.membership.removed_ids

    async def receive_snapshot(self, message: Message, chunks: AsyncIterator[bytes]) -> None:
        """Stages a snapshot from the leader on disk, then passes its message to the core."""
        await self._require_running().stage_snapshot(message, chunks)
        self.messages_arrived([replace(message, to=self._member_id)])

    # ---- starting and stopping -------------------------------------------------------------------

    def _open(self) -> tuple[Storage, RecoveredState]:
        return open_storage(
            self._directory,
            files=self._files,
            options=self._options,
            observer=self._observer,
            unlock_key=self._unlock_key,
        )

    def _opened(self) -> tuple[Storage, LogWorker]:
        assert self._storage is not None
        assert self._disk is not None
        return self._storage, self._disk

    async def _recover(self, recovered: RecoveredState) -> RaftLoop:
        """Restores the state machine from the snapshot on disk, starts the transport and creates the Raft loop."""
        storage, disk = self._opened()
        self._member_id = storage.member.raft_id
        if recovered.state is not None:
            install = await disk.run(partial(self._state_machine.restore, recovered.state))
            install()
        config = CoreConfig(
            self._member_id,
            election_ticks=self._options.election_ticks,
            heartbeat_ticks=TICKS_PER_HEARTBEAT,
        )
        log = recovered.log
        core = RaftNode(config, Recovered(log.hard_state, recovered.snapshot, log.entries), self._rng)
        if self._transport is not None:
            self._transport.start(self._member_id, self)
        return RaftLoop(
            core,
            storage,
            disk,
            self._state_machine,
            self._transport,
            snapshot=recovered.snapshot,
            options=self._options,
            observer=self._observer,
            feed=self._leadership,
            on_failure=self._record_failure,
        )

    async def _transfer_leadership_before_stop(self) -> None:
        loop = self._loop
        if loop is None or self._failure is not None:
            return
        if not loop.is_leader or len(loop.membership.voters) < 2:
            return
        try:
            await self.transfer_leadership(loop.best_successor(), timeout_s=_STOP_TRANSFER_TIMEOUT_S)
        except (MembershipError, ProposalError) as error:
            _log.warning("raft.leadership_transfer_failed", error=error)

    async def _release(self) -> None:
        """Closes the transport and the state directory, and stops the worker threads."""
        if self._loop is not None:
            self._loop.halt()
        if self._transport is not None:
            await self._transport.close()
        if self._loop is not None:
            await self._loop.close()
        if self._disk is not None:
            if self._storage is not None:
                storage, self._storage = self._storage, None
                if self._loop is not None:
                    await self._loop.flush()
                await self._disk.run(storage.close)
            self._disk.close()

    def _record_failure(self, error: FatalError) -> None:
        """Records a fatal error and wakes the callers of `wait_stopped`."""
        if self._failure is not None:
            return
        _log.error("raft.failed", error=error)
        self._failure = error
        self._leadership.close()
        self._stopped.set()

    # ---- checks ----------------------------------------------------------------------------------

    def _require_running(self) -> RaftLoop:
        if self._failure is not None:
            raise DatastoreStopped(f"it failed ({self._failure})")
        if self._stopping or self._loop is None or not self._loop.running:
            raise DatastoreStopped("it was stopped" if self._stopping else "it was not started")
        return self._loop

    def _require_leader(self) -> RaftLoop:
        loop = self._require_running()
        if not loop.is_ready_leader:
            # A new leader that is still applying earlier entries must not refer the caller to itself.
            raise NotLeader(loop.leader_id if loop.leader_id != self._member_id else None, self._member_id)
        return loop

    def _refusal_error(self, what: str, refused: Refused) -> ProposalError | MembershipError:
        if refused.reason is RefusalReason.NOT_LEADER:
            leader_id = self._loop.leader_id if self._loop is not None else None
            return NotLeader(leader_id, self._member_id)
        is_transient = refused.reason in (RefusalReason.CHANGE_IN_FLIGHT, RefusalReason.TERM_NOT_COMMITTED)
        return MembershipError(f"cannot {what}: {refused}; nothing was changed", is_transient=is_transient)

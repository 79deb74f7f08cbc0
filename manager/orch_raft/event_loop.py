"""The loop that drives the Raft core on the asyncio event loop.

Each iteration steps incoming messages, submits proposals and processes the resulting Readys. Slow work runs in threads:
log writes in `log_writer` and snapshots in `snapshotting`.
"""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace

from orch_consensus.applier import Applier
from orch_consensus.datastore import (
    DatastoreStatus,
    MembershipChange,
    Observer,
    PeerProgress,
    Role,
    SnapshotInstaller,
    StateMachine,
)
from orch_consensus.errors import (
    DatastoreStopped,
    FatalError,
    NotLeader,
    ProposalQueueFull,
    ProposalTooLarge,
    Removed,
    UnexpectedDatastoreError,
)
from orch_consensus.leadership import LeadershipFeed
from orch_consensus.membership import SnapshotMeta
from orch_consensus.proposals import Proposal, ProposalTracker
from orch_raft.barriers import ReadBarriers
from orch_raft.core.messages import NO_MEMBER, Message, MessageKind
from orch_raft.core.node import RaftNode
from orch_raft.core.ready import Ready, Refused
from orch_raft.inbox import Inbox
from orch_raft.limits import RaftOptions
from orch_raft.log_worker import LogWorker
from orch_raft.log_writer import LogWriter
from orch_raft.role_tracker import RoleTracker
from orch_raft.snapshotting import IncomingSnapshots, Snapshotter
from orch_raft.storage import Storage
from orch_raft.transport.interface import Transport
from orch_raft.watchdog import LoopWatchdog
from orch_support import loggers

_log = loggers.get("raft")


class RaftLoop:
    """Runs one member's Raft core, from recovery until it stops or fails.

    It feeds the core with ticks, messages and proposals, and passes the core's output to the log writer, the transport
    and the state machine.

    Args:
        core: The recovered core. Only the loop may use it from now on.
        storage: The open state directory.
        disk: The thread that writes the log.
        state_machine: Receives the committed entries.
        transport: Connects to the other members, if there are any.
        snapshot: The snapshot that the state machine was restored from.
        options: Limits and intervals.
        observer: Receives metrics.
        feed: Receives leadership changes.
        on_failure: Called once on a fatal error.
    """

    def __init__(
        self,
        core: RaftNode,
        storage: Storage,
        disk: LogWorker,
        state_machine: StateMachine,
        transport: Transport | None,
        *,
        snapshot: SnapshotMeta,
        options: RaftOptions,
        observer: Observer,
        feed: LeadershipFeed,
        on_failure: Callable[[FatalError], None],
    ) -> None:
        self._core = core
        self._storage = storage
        self._transport = transport
        self._options = options
        self._observer = observer
        self._feed = feed
        self._on_failure = on_failure
        self._failure: FatalError | None = None
        self.running = False
        #: Set during shutdown, when no further proposals are appended.
        self._stopping = False
        self.membership = core.membership
        self._roles = RoleTracker(feed, core.term)
        self._inbox = Inbox(options)
        self._proposals = ProposalTracker()
        self._barriers = ReadBarriers()
        self._applier = Applier(state_machine, self._proposals, index=snapshot.index, term=snapshot.term)
        self._writer = LogWriter(core, storage, disk, self, state_machine.restore, synced_index=core.last_index)
        self._snapshotter = Snapshotter(
            storage, disk, state_machine, options=options, observer=observer, last_index=snapshot.index
        )
        self._incoming = IncomingSnapshots(storage.snapshots)
        #: The last index of each batch of proposals that may still be uncommitted.
        self._batch_ends: deque[int] = deque()
        self._scheduled = False
        self._ticks_due = 0
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._watchdog = LoopWatchdog(options)
        self._exit_watch: asyncio.Task[None] | None = None

    # ---- lifecycle -------------------------------------------------------------------------------

    async def start(self) -> None:
        """Starts the loop and waits until the committed entries are applied. A sole voter also elects itself.

        Raises:
            FatalError: The loop failed while catching up.
        """
        self.running = True
        self._update_membership()
        self._wake()
        while self._applier.index < self._core.commit_index and self._failure is None:  # noqa: ASYNC110
            await asyncio.sleep(0)  # let the scheduled iterations run
        if [voter.raft_id for voter in self.membership.voters] == [self._core.raft_id]:
            self._core.campaign()
            self._wake()
            async for change in self._feed.watch():
                if change.is_leader:
                    break
        else:
            self._roles.announce_start()
        if self._failure is not None:
            raise self._failure

    async def finish(self, error: DatastoreStopped) -> None:
        """Shuts the loop down gracefully: completes the pending log writes, and fails the remaining requests."""
        self._stopping = True
        if self._failure is None:
            await self._writer.wait_idle()
            self._run_once()
        self.running = False
        self._proposals.drop_in_flight("the datastore was stopped before it was committed")
        self._refuse_all(error)

    def halt(self) -> None:
        """Stops the loop and its timers. Later messages are ignored."""
        self.running = False
        for timer in self._timers.values():
            timer.cancel()
        self._watch_leader(NO_MEMBER)

    async def close(self) -> None:
        """Waits for any snapshot in progress to finish, and unblocks the senders that wait for room in the inbox."""
        await self._snapshotter.close()
        await self._incoming.close()
        self._inbox.close()

    async def flush(self) -> None:
        """Writes any hard state (term, vote and commit index) whose write was deferred.

        Must be called before the storage is closed.
        """
        await self._writer.flush()

    def mark_stopped(self) -> None:
        """Publishes that this member has stopped."""
        self._roles.end(Role.STOPPED)

    def fail(self, error: FatalError) -> None:
        """Stops the loop permanently and fails all pending requests."""
        if self._failure is not None:
            return
        self._failure = error
        self.running = False
        self._writer.stop()
        self._proposals.drop_in_flight(str(error))
        self._refuse_all(DatastoreStopped(f"it failed ({error})"))
        self._on_failure(error)
        self._roles.end(Role.FAILED)

    def _refuse_all(self, error: DatastoreStopped) -> None:
        self._proposals.refuse_waiting(error)
        self._barriers.stop(error)

    # ---- requests ---------------------------------------------------------------------------------

    def propose(self, data: bytes, timeout_s: float) -> Proposal:
        """Queues a command for the log, and returns the proposal whose outcome the caller can await.

        Raises:
            ProposalTooLarge, ProposalQueueFull: The command or the queue exceeds its limit.
        """
        if len(data) > self._options.max_proposal_bytes:
            raise ProposalTooLarge(len(data), self._options.max_proposal_bytes)
        if len(self._proposals.waiting) >= self._options.max_waiting_proposals:
            raise ProposalQueueFull(len(self._proposals.waiting))
        proposal = Proposal(data, asyncio.get_running_loop().create_future(), timeout_s)
        self._proposals.add(proposal)
        self._schedule_expiry(timeout_s)
        self._wake()
        return proposal

    def propose_membership(self, change: MembershipChange, timeout_s: float) -> Proposal | Refused:
        """Appends a membership change to the log, or returns why it was refused."""
        proposed = self._core.propose_membership(change)
        if isinstance(proposed, Refused):
            return proposed
        proposal = Proposal(b"", asyncio.get_running_loop().create_future(), timeout_s)
        self._proposals.put_in_flight(proposal, proposed.first_index, proposed.term)
        self._schedule_expiry(timeout_s)
        self._wake()
        return proposal

    def request_read(self) -> asyncio.Future[int]:
        """Returns a future that resolves to the applied index once a local read is linearizable."""
        reader: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._barriers.add(reader)
        self._wake()
        return reader

    def transfer(self, raft_id: int) -> Refused | None:
        """Starts a leadership transfer, or returns why it was refused."""
        if (refused := self._core.transfer(raft_id)) is None:
            self._wake()
        return refused

    async def retire_keys_after(self, index: int) -> None:
        """Finishes a key rotation: waits until a snapshot covers `index` and the old keys have been dropped.

        It also returns if the loop is closed first.
        """
        self._snapshotter.retire_keys_after(index)
        self._wake()
        await self._snapshotter.wait_keys_retired()

    # ---- transport events -------------------------------------------------------------------------

    def deliver(self, messages: Sequence[Message]) -> None:
        """Queues incoming messages for the next iteration."""
        for message in messages:
            if message.kind is MessageKind.HEARTBEAT_RESPONSE:
                self._watchdog.loads[message.sender] = message.load
        self._inbox.put(messages)
        self._wake()

    async def wait_for_room(self) -> None:
        """Waits until the inbox can take more messages."""
        await self._inbox.wait_for_room()

    async def stage_snapshot(self, message: Message, chunks: AsyncIterator[bytes]) -> None:
        """Stages a snapshot from the leader on disk, or raises `SnapshotRefused`."""
        await self._incoming.receive(message, chunks)

    def report_unreachable(self, raft_id: int) -> None:
        """Tells the Raft core that the transport dropped messages to a member."""
        self._core.report_unreachable(raft_id)
        self._wake()

    def report_snapshot(self, raft_id: int, *, ok: bool) -> None:
        """Tells the Raft core whether the transport delivered a snapshot to a member."""
        self._core.report_snapshot(raft_id, ok=ok)
        self._wake()

    # ---- status -----------------------------------------------------------------------------------

    @property
    def is_ready_leader(self) -> bool:
        """Whether this member is the leader and has applied all entries from earlier terms."""
        return self._roles.is_leader

    @property
    def leader_id(self) -> int | None:
        """The ID of the current leader, or None if unknown."""
        return self._roles.leader_id or None

    @property
    def term(self) -> int:
        """The current term."""
        return self._roles.term

    def status(self) -> DatastoreStatus:
        """Returns the current status."""
        core, roles = self._core, self._roles
        peers = core.peers() if roles.role is Role.LEADER else ()
        return DatastoreStatus(
            member_id=core.raft_id,
            role=roles.role,
            term=roles.term,
            leader_id=roles.leader_id or None,
            commit_index=core.commit_index,
            applied_index=self._applier.index,
            last_index=core.last_index,
            last_snapshot_index=self._snapshotter.last_index,
            waiting_proposals=len(self._proposals),
            members=self.membership.members,
            peers=tuple(
                PeerProgress(peer.raft_id, peer.match, peer.reachable, core.is_caught_up(peer.raft_id))
                for peer in peers
            ),
            removed_ids=self.membership.removed_ids,
            failure=str(self._failure or ""),
        )

    # ---- iterations ------------------------------------------------------------------------------

    def _wake(self) -> None:
        """Schedules an iteration of the Raft loop, unless one is already scheduled."""
        if not self._scheduled and self.running:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._run_scheduled)

    def _run_scheduled(self) -> None:
        self._scheduled = False
        if self.running and self._failure is None:
            self._run_once()

    def _run_once(self) -> None:
        try:
            self._iterate()
        except FatalError as error:
            self.fail(error)
        except Exception as error:
            _log.exception("raft.internal_error", error)
            self.fail(UnexpectedDatastoreError(error))

    def _iterate(self) -> None:
        core = self._core
        self._step_inbox(core)
        while self._ticks_due:
            self._ticks_due -= 1
            core.tick()
        if self._proposals.waiting and not self._stopping:
            self._propose_waiting(core)
        self._barriers.send_requests(core)
        while core.has_ready():
            self._process_ready(core.ready())
        self._writer.write_next()
        self._apply_some(core)
        # Applying a membership change can produce more work, such as the messages of a leader that steps down.
        while core.has_ready():
            self._process_ready(core.ready())
        self._writer.write_next()
        self._update_role(core)
        if "tick" not in self._timers and self._needs_ticks():
            self._set_timer("tick", self._options.tick_s, self._tick)
        if core.commit_unannounced and "commit" not in self._timers:
            self._set_timer("commit", self._options.commit_notice_ms / 1000, self._announce_commit)
        if self._applier.has_work or (self._proposals.waiting and self._may_propose_more(core)):
            self._wake()
        if not self._stopping:
            self._maybe_snapshot(core)

    def _step_inbox(self, core: RaftNode) -> None:
        messages = self._inbox.take()
        for message in messages:
            core.step(message)
        if any(message.kind is MessageKind.SNAPSHOT for message in messages):
            # A staged snapshot blocks the next transfer, so discard it at once if the core does not install it.
            ready = core.ready()
            self._process_ready(ready)
            if ready.snapshot is None:
                self._incoming.discard()

    def _may_propose_more(self, core: RaftNode) -> bool:
        ends = self._batch_ends
        while ends and ends[0] <= core.commit_index:
            ends.popleft()
        return len(ends) < self._options.max_uncommitted_batches

    def _propose_waiting(self, core: RaftNode) -> None:
        while self._proposals.waiting and self._may_propose_more(core):
            batch = self._proposals.take_batch(self._options.max_batch_entries, self._options.max_batch_bytes)
            if not batch:
                return
            proposed = core.propose([proposal.data for proposal in batch])
            if isinstance(proposed, Refused):
                # The proposals stay queued until there is room, the leadership is lost or they time out.
                self._proposals.put_back(batch)
                return
            self._proposals.written(batch, proposed.first_index, proposed.term)
            self._batch_ends.append(proposed.last_index)

    def _process_ready(self, ready: Ready) -> None:
        """Hands out the work in a Ready: sends its messages, and queues its entries to be applied and written.

        The order is the one that `RaftNode` requires. Raises `Removed` if this member was removed from the cluster.
        """
        if ready.messages:
            self.send(ready.messages)
        self._applier.add(ready.committed)
        for read in ready.reads:
            self._barriers.confirm(read)
        if ready.removed:
            raise Removed(self._core.raft_id)
        self._writer.add(ready)

    # ---- log writer events -----------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        """Whether this member had the leader role after the last iteration."""
        return self._roles.role is Role.LEADER

    def send(self, messages: Sequence[Message]) -> None:
        """Sends Raft messages to other members through the transport.

        Heartbeat responses get this member's load added, and a SNAPSHOT message starts a snapshot transfer.
        """
        if not messages or self._transport is None:
            return
        if load := self._watchdog.load(time.monotonic()):
            kind = MessageKind.HEARTBEAT_RESPONSE
            messages = [replace(message, load=load) if message.kind is kind else message for message in messages]
        snapshots = [message for message in messages if message.kind is MessageKind.SNAPSHOT]
        if not snapshots:
            self._transport.send(messages)
            return
        self._transport.send([message for message in messages if message.kind is not MessageKind.SNAPSHOT])
        for message in snapshots:
            self._transport.send_snapshot(message, self._storage.snapshots.pinned)

    def installing(self) -> None:
        """Drops the committed but unapplied entries, because a snapshot from the leader is about to replace them."""
        self._applier.drop_waiting()

    def install(self, meta: SnapshotMeta, install: SnapshotInstaller | None) -> None:
        """Loads a received snapshot into the state machine."""
        started_s = time.monotonic()
        if install is not None:
            install()
        self._applier.restored(meta)
        self._snapshotter.installed(meta)
        self._incoming.installed()
        self._observer.snapshot_installed(time.monotonic() - started_s)
        _log.info("raft.snapshot_installed", index=meta.index, term=meta.term)

    def installed(self) -> None:
        """Adopts the membership of a snapshot from the leader, once that snapshot has been installed."""
        self._update_membership()

    def durable(self) -> None:
        """Runs an iteration of the loop at once. The log writer calls this when a write has been synced."""
        if self.running:
            # Run immediately, because callers are waiting for the entries that this commits.
            self._run_once()

    # ---- state changes ---------------------------------------------------------------------------

    def _update_membership(self) -> None:
        """Copies the core's applied membership into `membership`, and passes it on to the transport."""
        self.membership = self._core.membership
        if self._transport is not None:
            self._transport.set_members({member.raft_id: member for member in self.membership.members})

    def best_successor(self) -> int:
        """Returns the Raft ID of the voter that should take over the leadership from this member.

        That is the reachable voter with the most up-to-date log, or this member if no other voter is reachable.
        """
        successors = self._successors()
        return successors[0] if successors else self._core.raft_id

    def _successors(self) -> list[int]:
        voters = {voter.raft_id for voter in self.membership.voters}
        candidates = [peer for peer in self._core.peers() if peer.reachable and peer.raft_id in voters]
        return [peer.raft_id for peer in sorted(candidates, key=lambda peer: -peer.match)]

    def _apply_some(self, core: RaftNode) -> None:
        if self._applier.apply_some():
            core.applied(self._applier.index)
            if core.membership is not self.membership:
                self._update_membership()
        self._barriers.applied(self._applier.index)

    def _update_role(self, core: RaftNode) -> None:
        """Reacts to any change of the core's role or leader, and publishes the current leadership.

        If this member has lost the leadership, its pending proposals fail.
        """
        roles = self._roles
        before = self._roles.role
        if (core.leader_id, core.term) != (roles.leader_id, roles.term):
            self._watch_leader(core.leader_id)
        if roles.update(core):
            if roles.role is Role.LEADER:
                self._batch_ends.clear()
            elif before is Role.LEADER:
                self._proposals.drop_in_flight("this manager lost leadership before the write was committed")
                self._proposals.refuse_waiting(NotLeader(roles.leader_id or None, core.raft_id))
            if roles.role is Role.PRE_CANDIDATE and before is Role.FOLLOWER:
                self._observer.election_started()
        roles.announce(self._applier.index)

    def _watch_leader(self, leader_id: int) -> None:
        """Starts watching for the exit of a new leader's process, and stops watching the previous leader.

        Nothing is watched if there is no leader, or if this member is the leader.
        """
        if self._exit_watch is not None:
            self._exit_watch.cancel()
        if self._transport is not None and leader_id not in {NO_MEMBER, self._core.raft_id}:
            self._exit_watch = asyncio.create_task(self._report_exits(self._transport, leader_id), name="raft-exit")

    async def _report_exits(self, transport: Transport, leader_id: int) -> None:
        while True:
            await transport.wait_for_exit(leader_id)
            _log.info("raft.leader_refuses_connections", leader=f"{leader_id:x}")
            # Let any scheduled iteration run first, so that it processes the leader's last messages before the report.
            await asyncio.sleep(0)
            self._core.report_exit(leader_id)
            self._wake()

    def _maybe_snapshot(self, core: RaftNode) -> None:
        applier = self._applier
        if applier.index > self._writer.synced_index:
            return  # Wait for the sync. Otherwise, after a crash, the log on disk would end before the snapshot.
        if self._snapshotter.is_due(applier.index, applier.bytes_since_snapshot):
            applier.bytes_since_snapshot = 0
            meta = SnapshotMeta(applier.index, applier.term, core.membership)
            self._snapshotter.take(meta, self._snapshot_taken, self.fail)

    def _snapshot_taken(self, meta: SnapshotMeta, first_kept_index: int) -> None:
        self._core.snapshot_taken(meta)
        self._core.compacted(first_kept_index)
        self._wake()

    def _announce_commit(self) -> None:
        self._timers.pop("commit", None)
        if self.running:
            self._core.announce_commit()
            self._wake()

    # ---- time ------------------------------------------------------------------------------------

    def _set_timer(self, name: str, delay_s: float, callback: Callable[[], None]) -> None:
        self._timers[name] = asyncio.get_running_loop().call_later(delay_s, callback)

    def _needs_ticks(self) -> bool:
        """Returns whether the tick timer must keep running.

        Only a leader without other members and without pending proposals can do without it.
        """
        return not self.is_leader or len(self.membership.members) > 1 or len(self._proposals) > 0

    def _tick(self) -> None:
        if not self.running:
            return
        now_s = time.monotonic()
        stalled_s = self._watchdog.tick(now_s, time.process_time())
        if self._needs_ticks():
            self._set_timer("tick", self._options.tick_s, self._tick)
        else:
            del self._timers["tick"]
            self._watchdog.pause()
        if stalled_s:
            self._observer.loop_stalled(stalled_s)
            _log.warning("raft.event_loop_stalled", seconds=f"{stalled_s:.2f}")
        # Do not make up for missed ticks, or a local stall would make healthy peers look unreachable.
        self._ticks_due = 1
        self._proposals.expire(now_s)
        if self._watchdog.should_transfer_leadership(now_s) and self._roles.is_leader:
            successor = self._watchdog.choose_successor(self._successors(), now_s)
            if successor:
                _log.error("raft.leadership_transfer_started", reason="the event loop stalls repeatedly")
                self._core.transfer(successor)
        self._wake()

    def _schedule_expiry(self, timeout_s: float) -> None:
        """Schedules an extra check for expired proposals, if a proposal's timeout is shorter than one tick."""
        if timeout_s < self._options.tick_s:
            asyncio.get_running_loop().call_later(timeout_s + 0.001, lambda: self._proposals.expire(time.monotonic()))

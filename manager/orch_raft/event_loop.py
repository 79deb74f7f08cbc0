"""The loop that drives the Raft core on the asyncio event loop.

Each iteration steps incoming messages, submits proposals and processes the resulting Readys. Slow work runs in threads:
log writes in `log_writing` and snapshots in `snapshotting`.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import BinaryIO

from orch_model.support import logs
from orch_raft.applying import Applier
from orch_raft.barriers import ReadBarriers
from orch_raft.core.messages import Message, MessageKind
from orch_raft.core.node import RaftNode
from orch_raft.core.ready import Ready, Refused
from orch_raft.engine import Observer, Role, SnapshotInstaller, StateMachine
from orch_raft.errors import EngineDefect, EngineStopped, FatalError, NotLeader, Removed
from orch_raft.inbox import Inbox
from orch_raft.leadership import LeadershipFeed
from orch_raft.limits import EngineOptions
from orch_raft.log_worker import LogWorker
from orch_raft.log_writing import LogWriting
from orch_raft.membership import SnapshotMeta
from orch_raft.proposals import ProposalBook
from orch_raft.role_tracker import Standing
from orch_raft.snapshotting import IncomingSnapshots, Snapshotter
from orch_raft.storage import Storage
from orch_raft.transport.interface import Transport
from orch_raft.watchdog import LoopWatchdog

_log = logs.get("raft")


class Turns:
    """A running member, from recovery until it stops or fails.

    Args:
        core: The recovered core. Only the loop may use it from now on.
        snapshot: The snapshot that the state machine was restored from.
        feed: Receives leadership changes.
        failed: Called once on a fatal error.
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
        options: EngineOptions,
        observer: Observer,
        feed: LeadershipFeed,
        failed: Callable[[FatalError], None],
    ) -> None:
        self.core = core
        self._storage = storage
        self._transport = transport
        self._options = options
        self._observer = observer
        self._failed = failed
        self.failure: FatalError | None = None
        self.running = False
        #: Set during shutdown, when no further proposals are appended.
        self.stopping = False
        self.membership = core.membership
        self.standing = Standing(feed, core.term)
        self.inbox = Inbox(options)
        self.book = ProposalBook()
        self.barriers = ReadBarriers()
        self.applier = Applier(state_machine, self.book, index=snapshot.index, term=snapshot.term)
        self.writing = LogWriting(core, storage, disk, self, state_machine.restore, synced_index=core.last_index)
        self.snapshotter = Snapshotter(
            storage, disk, state_machine, options=options, observer=observer, last_index=snapshot.index
        )
        self.incoming = IncomingSnapshots(storage.snapshots)
        self._batch_ends: deque[int] = deque()
        self._turn_scheduled = False
        self._ticks_due = 0
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._watchdog = LoopWatchdog(options)

    # ---- lifecycle -------------------------------------------------------------------------------

    def begin(self) -> None:
        """Take turns from now on."""
        self.running = True
        self.take_membership()
        self._arm("tick", self._options.tick_s, self._tick)
        self.wake()

    async def finish(self, error: EngineStopped) -> None:
        """Completes pending writes and fails the remaining requests."""
        self.stopping = True
        if self.failure is None:
            await self.writing.wait_idle()
            self._turn_now()
        self.running = False
        self.book.drop_in_flight("the engine was stopped before it was committed")
        self._refuse_all(error)

    def halt(self) -> None:
        """Stops the loop and its timers. Later messages are ignored."""
        self.running = False
        for timer in self._timers.values():
            timer.cancel()

    async def close(self) -> None:
        """Waits for a snapshot in progress and releases anyone blocked on the inbox."""
        await self.snapshotter.close()
        await self.incoming.close()
        self.inbox.close()

    def fail(self, error: FatalError) -> None:
        """Stops the loop permanently and fails all pending requests."""
        if self.failure is not None:
            return
        self.failure = error
        self.running = False
        self.writing.stop()
        self.book.drop_in_flight(str(error))
        self._refuse_all(EngineStopped(f"it failed ({error})"))
        self._failed(error)

    def _refuse_all(self, error: EngineStopped) -> None:
        self.book.refuse_waiting(error)
        self.barriers.stop(error)

    # ---- iterations ------------------------------------------------------------------------------

    def wake(self) -> None:
        """Schedules an iteration."""
        if not self._turn_scheduled and self.running:
            self._turn_scheduled = True
            asyncio.get_running_loop().call_soon(self._turn)

    def _turn(self) -> None:
        self._turn_scheduled = False
        if self.running and self.failure is None:
            self._turn_now()

    def _turn_now(self) -> None:
        try:
            self._work()
        except FatalError as error:
            self.fail(error)
        except Exception as error:
            _log.exception("raft.internal_error", error)
            self.fail(EngineDefect(error))

    def _work(self) -> None:
        core = self.core
        self._step_inbox(core)
        while self._ticks_due:
            self._ticks_due -= 1
            core.tick()
        if self.book.waiting and not self.stopping:
            self._propose_waiting(core)
        self.barriers.ask(core)
        while core.has_ready():
            self._handle(core.ready())
        self.writing.write_next()
        self._apply_some(core)
        while core.has_ready():
            self._handle(core.ready())
        self.writing.write_next()
        self._follow_standing(core)
        if core.commit_unannounced and "commit" not in self._timers:
            self._arm("commit", self._options.commit_notice_ms / 1000, self._announce_commit)
        if self.applier.has_work or (self.book.waiting and self._may_propose_more(core)):
            self.wake()
        if not self.stopping:
            self._consider_snapshot(core)

    def _step_inbox(self, core: RaftNode) -> None:
        messages = self.inbox.take()
        for message in messages:
            core.step(message)
        if any(message.kind is MessageKind.SNAPSHOT for message in messages):
            ready = core.ready()
            self._handle(ready)
            if ready.snapshot is None:
                self.incoming.discard()

    def _may_propose_more(self, core: RaftNode) -> bool:
        ends = self._batch_ends
        while ends and ends[0] <= core.commit_index:
            ends.popleft()
        return len(ends) < self._options.max_uncommitted_batches

    def _propose_waiting(self, core: RaftNode) -> None:
        while self.book.waiting and self._may_propose_more(core):
            batch = self.book.take_batch(self._options.max_batch_entries, self._options.max_batch_bytes)
            if not batch:
                return
            proposed = core.propose([proposal.data for proposal in batch])
            if isinstance(proposed, Refused):
                # They stay queued until there is room, leadership is lost or they time out.
                self.book.put_back(batch)
                return
            self.book.written(batch, proposed.first_index, proposed.term)
            self._batch_ends.append(proposed.last_index)

    def _handle(self, ready: Ready) -> None:
        """Processes a Ready in the order that `RaftNode` requires."""
        if ready.messages:
            self.send(ready.messages)
        self.applier.add(ready.committed)
        for read in ready.reads:
            self.barriers.confirm(read)
        if ready.removed:
            raise Removed(self.core.raft_id)
        self.writing.add(ready)

    # ---- log writer events -----------------------------------------------------------------------

    @property
    def leads(self) -> bool:
        """Whether this member had the leader role after the last iteration."""
        return self.standing.role is Role.LEADER

    def send(self, messages: Sequence[Message]) -> None:
        """Passes messages to the transport."""
        if not messages or self._transport is None:
            return
        snapshots = [message for message in messages if message.kind is MessageKind.SNAPSHOT]
        if not snapshots:
            self._transport.send(messages)
            return
        self._transport.send([message for message in messages if message.kind is not MessageKind.SNAPSHOT])
        for message in snapshots:
            self._transport.send_snapshot(message, self._open_snapshot)

    def _open_snapshot(self) -> AbstractContextManager[tuple[SnapshotMeta, BinaryIO]]:
        return self._storage.snapshots.pinned()

    def installing(self) -> None:
        """Drops the unapplied entries, which the received snapshot supersedes."""
        self.applier.drop_waiting()

    def install(self, meta: SnapshotMeta, install: SnapshotInstaller | None) -> None:
        """Loads a received snapshot into the state machine."""
        started_s = time.monotonic()
        if install is not None:
            install()
        self.applier.restored(meta)
        self.snapshotter.installed(meta)
        self.incoming.settled()
        self._observer.snapshot_installed(time.monotonic() - started_s)
        _log.info("raft.snapshot_installed", index=meta.index, term=meta.term)

    def installed(self) -> None:
        """Adopts the membership of the received snapshot."""
        self.take_membership()

    def durable(self) -> None:
        """Runs an iteration after a write has become durable."""
        if self.running:
            # Run immediately, because callers are waiting for the entries that this commits.
            self._turn_now()

    # ---- state changes ---------------------------------------------------------------------------

    def take_membership(self) -> None:
        """Passes the core's current membership to the transport."""
        self.membership = self.core.membership
        if self._transport is not None:
            self._transport.set_members({member.raft_id: member for member in self.membership.members})

    def best_successor(self) -> int:
        """Returns the most up-to-date reachable voter, or this member if there is none."""
        voters = {voter.raft_id for voter in self.membership.voters}
        able = [peer for peer in self.core.peers() if peer.reachable and peer.raft_id in voters]
        return max(able, key=lambda peer: peer.match).raft_id if able else self.core.raft_id

    def _apply_some(self, core: RaftNode) -> None:
        if self.applier.apply_some():
            core.applied(self.applier.index)
            if core.membership is not self.membership:
                self.take_membership()
        self.barriers.applied(self.applier.index)

    def _follow_standing(self, core: RaftNode) -> None:
        """Handles a role change and publishes the current leadership."""
        standing, before = self.standing, self.standing.role
        if standing.take(core):
            if standing.role is Role.LEADER:
                self._batch_ends.clear()
            elif before is Role.LEADER:
                self.book.drop_in_flight("this manager lost leadership before the write was committed")
                self.book.refuse_waiting(NotLeader(standing.leader_id or None, core.raft_id))
            if standing.role is Role.PRE_CANDIDATE and before is Role.FOLLOWER:
                self._observer.election_begun()
        standing.announce(self.applier.index)

    def _consider_snapshot(self, core: RaftNode) -> None:
        applier = self.applier
        if applier.index <= self.writing.synced_index and self.snapshotter.is_due(
            applier.index, applier.bytes_since_snapshot
        ):
            applier.bytes_since_snapshot = 0
            meta = SnapshotMeta(applier.index, applier.term, core.membership)
            self.snapshotter.take(meta, self._snapshot_taken, self.fail)

    def _snapshot_taken(self, meta: SnapshotMeta, first_kept_index: int) -> None:
        self.core.snapshot_taken(meta)
        self.core.compacted(first_kept_index)
        self.wake()

    def _announce_commit(self) -> None:
        self._timers.pop("commit", None)
        if self.running:
            self.core.announce_commit()
            self.wake()

    # ---- time ------------------------------------------------------------------------------------

    def _arm(self, name: str, delay_s: float, callback: Callable[[], None]) -> None:
        self._timers[name] = asyncio.get_running_loop().call_later(delay_s, callback)

    def _tick(self) -> None:
        if not self.running:
            return
        self._arm("tick", self._options.tick_s, self._tick)
        now_s = time.monotonic()
        stalled_s = self._watchdog.tick(now_s)
        if stalled_s:
            self._observer.loop_stalled(stalled_s)
            _log.warning("raft.event_loop_stalled", seconds=f"{stalled_s:.2f}")
        # Do not make up for missed ticks, or a local stall would make healthy peers look unreachable.
        self._ticks_due = 1
        self.book.expire(now_s)
        if self._watchdog.should_hand_over(now_s) and self.standing.is_leader:
            _log.error("raft.handover_started", reason="the event loop stalls repeatedly")
            self.core.transfer(self.best_successor())
        self.wake()

    def expect_expiry(self, timeout_s: float) -> None:
        """Schedules an extra expiry check for a timeout shorter than one tick."""
        if timeout_s < self._options.tick_s:
            asyncio.get_running_loop().call_later(timeout_s + 0.001, lambda: self.book.expire(time.monotonic()))

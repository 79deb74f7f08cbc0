"""A simulated manager: the real core with a simulated driver and disk."""

import random
from collections import deque
from collections.abc import Sequence
from typing import Protocol

from orch_consensus.datastore import Role
from orch_consensus.entries import Entry
from orch_consensus.membership import SnapshotMeta
from orch_raft.core.messages import Message
from orch_raft.core.node import RaftNode
from orch_raft.core.ready import ConfirmedRead, Ready
from support.simulation.raft.disk import Disk, records_of
from support.simulation.raft.faults import FaultMix
from support.simulation.raft.invariants import History


class CrashError(Exception):
    """A simulated process crash."""


class World(Protocol):
    """The simulation as seen by a member."""

    def send(self, message: Message) -> None:
        """Sends a message."""
        ...

    def sync_later(self, member: Member) -> None:
        """Schedules a call to `sync_done`."""
        ...

    def apply_later(self, member: Member) -> None:
        """Schedules a call to `apply_some`."""
        ...


class Member:
    """A manager process, from its start until it crashes."""

    def __init__(
        self, raft_id: int, disk: Disk, *, world: World, history: History, mix: FaultMix, rng: random.Random
    ) -> None:
        recovered = disk.recover()
        self.raft_id = raft_id
        self.disk = disk
        self.dead = False
        self._world = world
        self._history = history
        self._mix = mix
        self._rng = rng
        self.node = RaftNode(mix.core_config(raft_id), recovered, random.Random(rng.random()))
        self.applied = recovered.snapshot.index
        self._last_snapshot = recovered.snapshot.index
        self._applied_term = recovered.snapshot.term
        self._unsynced: deque[Ready] = deque()
        self._syncing = 0
        self._to_apply: deque[Entry] = deque()
        self._applying_later = False
        #: This process's proposals by index and term.
        self.proposed: dict[tuple[int, int], bytes] = {}
        #: The minimum index that each read must return, by context.
        self.read_floors: dict[bytes, int] = {}
        self._confirmed: list[ConfirmedRead] = []
        self._seen_commit = recovered.snapshot.index
        self._role = Role.FOLLOWER
        self._led_term = 0

    # ---- the driver ------------------------------------------------------------------------------

    def process(self) -> None:
        """Processes Readys until there are none left."""
        self._observe()
        while not self.dead and self.node.has_ready():
            ready = self.node.ready()
            self._observe()
            self._send(ready.messages)
            self._persist(ready)
            self._to_apply.extend(ready.committed)
            self._confirmed.extend(ready.reads)
            self.apply_or_wait()

    def _observe(self) -> None:
        node = self.node
        if node.role is Role.LEADER and node.term != self._led_term:
            self._led_term = node.term
            self._history.saw_leader(node)
        if node.commit_index > self._seen_commit:
            for index in range(self._seen_commit + 1, node.commit_index + 1):
                self._history.saw_committed(node, index)
            self._seen_commit = node.commit_index

    def _send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            self._maybe_crash(self._mix.crash_at_send)
            self._world.send(message)

    def _persist(self, ready: Ready) -> None:
        records = records_of(ready)
        if ready.entries:
            self._history.saw_written(ready.entries, self.node._state.log.term(ready.entries[0].index - 1))
        self._maybe_crash(self._mix.crash_at_sync)
        self.disk.write(records)
        self._unsynced.append(ready)
        if not self._syncing:
            self._sync()

    def _sync(self) -> None:
        if any(ready.must_sync for ready in self._unsynced):
            self._syncing = len(self._unsynced)
            self._world.sync_later(self)
        else:
            self._synced(len(self._unsynced))

    def sync_done(self) -> None:
        """Completes the current sync."""
        self._maybe_crash(self._mix.failed_sync)
        count, self._syncing = self._syncing, 0
        self._synced(count)
        if self._unsynced:
            self._sync()
        self.process()

    def _synced(self, count: int) -> None:
        self.disk.sync(count)
        self._maybe_crash(self._mix.crash_at_sync)
        done = [self._unsynced.popleft() for _ in range(count)]
        for ready in done:
            if ready.snapshot is not None:
                self._install(ready.snapshot)
        for ready in done if self._rng.random() < 0.5 else done[-1:]:
            self.node.persisted(ready)
        for ready in done:
            self._send(ready.messages_after_sync)

    def _install(self, meta: SnapshotMeta) -> None:
        if meta.index > self.applied:
            self.applied = self._last_snapshot = meta.index
            self._applied_term = meta.term
            self._to_apply.clear()
            self._seen_commit = max(self._seen_commit, meta.index)
        self.node.snapshot_persisted(meta)

    # ---- the state machine -----------------------------------------------------------------------

    def apply_or_wait(self) -> None:
        """Applies committed entries now or after a random delay."""
        if not self._to_apply:
            self._serve_reads()
        elif self._applying_later:
            return
        elif self._rng.random() < self._mix.slow_apply:
            self._applying_later = True
            self._world.apply_later(self)
        else:
            self.apply_some()

    def apply_some(self) -> None:
        """Applies all committed entries."""
        self._applying_later = False
        while self._to_apply:
            entry = self._to_apply.popleft()
            self._history.saw_applied(self.raft_id, entry, self.applied + 1)
            self.applied, self._applied_term = entry.index, entry.term
            data = self.proposed.pop((entry.index, entry.term), None)
            if data is not None:
                self._history.saw_acknowledged(entry)
        self.node.applied(self.applied)
        self._serve_reads()
        self._maybe_snapshot()

    def _serve_reads(self) -> None:
        waiting = []
        for read in self._confirmed:
            if read.index > self.applied:
                waiting.append(read)
            elif (floor := self.read_floors.pop(read.context, None)) is not None:
                self._history.saw_read(read.index, floor)
        self._confirmed = waiting

    def _maybe_snapshot(self) -> None:
        if self.applied - self._last_snapshot < self._mix.snapshot_every or self.node._state.installing:
            return
        if self.applied > self.node._state.log.persisted:
            return
        meta = SnapshotMeta(self.applied, self._applied_term, self.node.membership)
        keep_from = max(0, self.applied - self._mix.keep) + 1
        self.disk.save_snapshot(meta, keep_from)
        self._last_snapshot = self.applied
        self.node.snapshot_taken(meta)
        self.node.compacted(keep_from)

    def _maybe_crash(self, chance: float) -> None:
        if chance and self._rng.random() < chance:
            raise CrashError

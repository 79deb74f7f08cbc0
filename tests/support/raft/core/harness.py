"""A test harness for the Raft core in which the test controls every message and sync."""

import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from orch_consensus.datastore import Member, Role, Suffrage
from orch_consensus.entries import Entry, EntryKind
from orch_consensus.membership import Membership, SnapshotMeta
from orch_raft.core.config import CoreConfig
from orch_raft.core.messages import Message, MessageKind
from orch_raft.core.node import RaftNode
from orch_raft.core.ready import NO_SNAPSHOT, Proposed, Ready, Recovered
from orch_raft.log.records import HardState

#: Position of the bootstrap snapshot.
BOOTSTRAP_INDEX = 1
BOOTSTRAP_TERM = 1


def member(raft_id: int, suffrage: Suffrage = Suffrage.VOTER) -> Member:
    """Returns a member with the given ID."""
    return Member(raft_id, f"node-{raft_id}", f"10.0.0.{raft_id}:2377", suffrage)


def members(voters: Iterable[int], learners: Iterable[int] = (), removed: Iterable[int] = ()) -> Membership:
    """Returns a membership with the given IDs."""
    return Membership(
        (*(member(raft_id) for raft_id in voters), *(member(raft_id, Suffrage.LEARNER) for raft_id in learners)),
        frozenset(removed),
    )


def bootstrap_snapshot(voters: Iterable[int], learners: Iterable[int] = ()) -> SnapshotMeta:
    """Returns the bootstrap snapshot for the given members."""
    return SnapshotMeta(BOOTSTRAP_INDEX, BOOTSTRAP_TERM, members(voters, learners))


def command(index: int, term: int, data: bytes = b"") -> Entry:
    """Returns a command entry."""
    return Entry(index, term, EntryKind.COMMAND, data)


@dataclass(slots=True)
class Disk:
    """The synced state of a member."""

    hard_state: HardState = field(default_factory=lambda: HardState(BOOTSTRAP_TERM, 0, BOOTSTRAP_INDEX))
    snapshot: SnapshotMeta = NO_SNAPSHOT
    entries: list[Entry] = field(default_factory=list)

    def write(self, ready: Ready) -> None:
        """Persists a Ready."""
        if ready.snapshot is not None:
            self.snapshot, self.entries = ready.snapshot, []
        if ready.hard_state is not None:
            self.hard_state = ready.hard_state
        for entry in ready.entries:
            self.entries = [stored for stored in self.entries if stored.index < entry.index]
            self.entries.append(entry)

    def recovered(self) -> Recovered:
        """Returns the state that a restart would recover."""
        return Recovered(self.hard_state, self.snapshot, list(self.entries))


class NodeHarness:
    """One core with a manually operated driver."""

    def __init__(self, disk: Disk, raft_id: int, seed: int = 0, **limits: Any) -> None:
        limits.setdefault("lazy_commit", False)
        self.disk = disk
        self.raft_id = raft_id
        self.node = RaftNode(CoreConfig(raft_id, **limits), disk.recovered(), random.Random(raft_id + seed))
        self.unsynced: list[Ready] = []
        self.applied: list[Entry] = []
        self.reads: dict[bytes, int] = {}
        self.refused_reads: list[bytes] = []
        self.hold_sync = False
        self.hold_apply = False
        self._unapplied = 0

    def process(self, trace: Callable[[Ready], None] | None = None) -> list[Message]:
        """Processes all Readys and returns the outgoing messages."""
        outgoing: list[Message] = []
        while self.node.has_ready():
            ready = self.node.ready()
            if trace:
                trace(ready)
            outgoing += ready.messages
            self.unsynced.append(ready)
            if ready.committed:
                self.applied += ready.committed
                self._unapplied = ready.committed[-1].index
            for read in ready.reads:
                self.reads[read.context] = read.index
            self.refused_reads += ready.refused_reads
            if not self.hold_sync:
                outgoing += self.sync()
            if not self.hold_apply:
                self.apply()
        return outgoing

    def sync(self) -> list[Message]:
        """Syncs pending writes and returns the messages that waited for them."""
        outgoing: list[Message] = []
        for ready in self.unsynced:
            self.disk.write(ready)
            if ready.snapshot is not None:
                self.applied.clear()
                self.node.snapshot_persisted(ready.snapshot)
            self.node.persisted(ready)
            outgoing += ready.messages_after_sync
        self.unsynced.clear()
        return outgoing

    def apply(self) -> None:
        """Reports all committed entries as applied."""
        if self._unapplied > self.node.applied_index:
            self.node.applied(self._unapplied)

    def step(self, kind: MessageKind, sender: int, term: int, **rest: Any) -> list[Message]:
        """Steps a handcrafted message and returns the outgoing messages."""
        self.node.step(Message(kind, sender, self.raft_id, term, **rest))
        return self.process()


def single_node(
    voters: Sequence[int],
    *,
    learners: Sequence[int] = (),
    entries: Sequence[Entry] = (),
    hard_state: HardState | None = None,
    raft_id: int = 1,
    **limits: Any,
) -> NodeHarness:
    """Returns one member of a cluster. The test plays the other members."""
    term = entries[-1].term if entries else BOOTSTRAP_TERM
    return NodeHarness(
        Disk(hard_state or HardState(term, 0, BOOTSTRAP_INDEX), bootstrap_snapshot(voters, learners), list(entries)),
        raft_id,
        **limits,
    )


def elect(harness: NodeHarness, voters: Sequence[int]) -> list[Message]:
    """Elects a member by faking the votes, and returns its first messages as leader."""
    harness.node.campaign()
    harness.process()
    for voter in voters:
        if harness.node.role is Role.PRE_CANDIDATE and voter != harness.raft_id:
            harness.step(MessageKind.PRE_VOTE_RESPONSE, voter, harness.node.term + 1)
    sent: list[Message] = []
    for voter in voters:
        if harness.node.role is Role.CANDIDATE and voter != harness.raft_id:
            sent += harness.step(MessageKind.VOTE_RESPONSE, voter, harness.node.term)
    assert harness.node.role is Role.LEADER
    return sent


def acknowledge(harness: NodeHarness, *followers: int, index: int | None = None) -> list[Message]:
    """Fakes acknowledgements of `index`, by default the last index, from the given followers."""
    sent: list[Message] = []
    for follower in followers:
        sent += harness.step(
            MessageKind.APPEND_RESPONSE,
            follower,
            harness.node.term,
            index=harness.node.last_index if index is None else index,
        )
    return sent


class Network:
    """Several members and the network between them."""

    def __init__(self, voters: Sequence[int], learners: Sequence[int] = (), **limits: Any) -> None:
        self.limits = limits
        self.harnesses: dict[int, NodeHarness] = {}
        self.queue: list[Message] = []
        self.cut: set[tuple[int, int]] = set()
        self.on_message: Callable[[Message], None] | None = None
        self.on_ready: Callable[[int, Ready], None] | None = None
        for raft_id in (*voters, *learners):
            self.start(raft_id, Disk(snapshot=bootstrap_snapshot(voters, learners)))

    def __getitem__(self, raft_id: int) -> NodeHarness:
        return self.harnesses[raft_id]

    def start(self, raft_id: int, disk: Disk | None = None) -> None:
        """Starts a member, by default with an empty disk."""
        joiner = Disk(hard_state=HardState())
        self.harnesses[raft_id] = NodeHarness(disk or joiner, raft_id, **self.limits)

    def restart(self, raft_id: int) -> None:
        """Restarts a member from its synced state."""
        self.start(raft_id, self.harnesses[raft_id].disk)

    def process(self, raft_id: int) -> None:
        """Processes a member's Readys."""
        harness = self.harnesses[raft_id]
        trace = self.on_ready
        self.queue += harness.process((lambda ready: trace(raft_id, ready)) if trace else None)

    def sync(self, raft_id: int) -> None:
        """Completes a held sync."""
        self.queue += self.harnesses[raft_id].sync()
        self.process(raft_id)

    def deliver(self, *, at_most: int | None = None) -> None:
        """Delivers messages until none are left or `at_most` have been delivered."""
        arrived = 0
        for raft_id in sorted(self.harnesses):
            self.process(raft_id)
        while self.queue and arrived != at_most:
            message = self.queue.pop(0)
            if (message.sender, message.to) in self.cut or message.to not in self.harnesses:
                continue
            arrived += 1
            assert arrived < 10_000, "the members never stop sending"
            if self.on_message:
                self.on_message(message)
            self._deliver_one(message)

    def deliver_until(self, reached: Callable[[], bool]) -> None:
        """Delivers messages one at a time until a condition holds."""
        while not reached():
            assert self.queue or any(harness.node.has_ready() for harness in self.harnesses.values()), (
                "the condition was never met"
            )
            self.deliver(at_most=1)

    def _deliver_one(self, message: Message) -> None:
        if message.kind is MessageKind.SNAPSHOT:
            sender = self.harnesses[message.sender]
            message = replace(message, snapshot=sender.node._state.log.snapshot)
            sender.node.report_snapshot(message.to, ok=True)
        self.harnesses[message.to].node.step(message)
        self.process(message.to)

    def isolate(self, raft_id: int) -> None:
        """Cuts all links to and from a member."""
        for other in self.harnesses:
            self.cut |= {(raft_id, other), (other, raft_id)}

    def heal(self) -> None:
        """Restores all links."""
        self.cut.clear()

    def tick(self, ticks: int, *raft_ids: int) -> None:
        """Advances time, delivering messages after each tick."""
        for _ in range(ticks):
            for raft_id in raft_ids or sorted(self.harnesses):
                self.harnesses[raft_id].node.tick()
                self.process(raft_id)
            self.deliver()

    def elect(self, raft_id: int) -> None:
        """Makes a member the leader."""
        self.harnesses[raft_id].node.campaign()
        self.deliver()
        assert self.harnesses[raft_id].node.role is Role.LEADER

    def propose(self, raft_id: int, *data: bytes) -> Proposed:
        """Proposes commands and delivers the resulting messages."""
        proposed = self.harnesses[raft_id].node.propose(data)
        assert isinstance(proposed, Proposed), str(proposed)
        self.deliver()
        return proposed

    def snapshot(self, raft_id: int, keep: int = 0) -> None:
        """Snapshots a member at its applied index and compacts its log."""
        harness = self.harnesses[raft_id]
        node = harness.node
        term = node._state.log.term(node.applied_index)
        assert term is not None
        meta = SnapshotMeta(node.applied_index, term, node.membership)
        harness.disk.snapshot = meta
        harness.disk.entries = [entry for entry in harness.disk.entries if entry.index > meta.index - keep]
        node.snapshot_taken(meta)
        node.compacted(meta.index - keep + 1)

    def leader(self) -> int:
        """Returns the ID of the leader with the highest term."""
        leaders = [harness for harness in self.harnesses.values() if harness.node.role is Role.LEADER]
        return max(leaders, key=lambda harness: harness.node.term).raft_id

"""A simulated cluster with virtual time, clients and a network that drops, duplicates, delays and partitions."""

import heapq
import itertools
import random
from collections.abc import Callable
from dataclasses import replace

from orch_consensus.datastore import Member as ClusterMember
from orch_consensus.datastore import MembershipAction, MembershipChange, Role, Suffrage
from orch_consensus.membership import Membership, SnapshotMeta
from orch_raft.core import election
from orch_raft.core.messages import Message, MessageKind
from orch_raft.core.ready import Proposed
from orch_raft.log.records import HardState
from support.simulation.raft.disk import Disk, Image
from support.simulation.raft.faults import TICK, FaultMix
from support.simulation.raft.invariants import History, InvariantError
from support.simulation.raft.member import CrashError, Member

BOOTSTRAP_INDEX = 1


class SimulatedManagers:
    """One simulation run, fully determined by its seed."""

    def __init__(self, seed: int, mix: FaultMix | None = None) -> None:
        self.rng = random.Random(seed)
        self.mix = mix or FaultMix.draw(self.rng)
        self.history = History(BOOTSTRAP_INDEX)
        self.now = 0
        self.calm = False
        self._events: list[tuple[int, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._names = itertools.count(1)
        #: Blocked links as (sender, receiver) pairs.
        self._cut: set[tuple[int, int]] = set()
        self.disks: dict[int, Disk] = {}
        self.members: dict[int, Member] = {}
        self.crashes = 0
        self.messages = 0
        self.changes = 0
        membership = Membership(
            tuple(ClusterMember(raft_id, f"node-{raft_id}", "a:1") for raft_id in range(1, self.mix.voters + 1))
        )
        for raft_id in range(1, self.mix.voters + 1):
            image = Image(HardState(1, 0, BOOTSTRAP_INDEX), SnapshotMeta(BOOTSTRAP_INDEX, 1, membership))
            self.disks[raft_id] = Disk(self.rng, image)
            self._start(raft_id)

    # ---- time ------------------------------------------------------------------------------------

    def schedule(self, delay: int, action: Callable[[], None]) -> None:
        """Schedules an action."""
        heapq.heappush(self._events, (self.now + delay, next(self._order), action))

    def run(self, ticks: int) -> None:
        """Advances virtual time."""
        end = self.now + ticks * TICK
        while self._events and self._events[0][0] <= end:
            self.now, _, action = heapq.heappop(self._events)
            action()
        self.now = end

    def _run_on(self, member: Member, action: Callable[[], None]) -> None:
        """Runs an action on a member and handles a resulting crash or removal."""
        if member.dead:
            return
        try:
            action()
        except CrashError:
            self.crash(member.raft_id)
        else:
            if member.node.removed:
                self._remove(member)

    # ---- processes -------------------------------------------------------------------------------

    def _start(self, raft_id: int) -> None:
        if raft_id in self.members or raft_id not in self.disks:
            return
        member = Member(raft_id, self.disks[raft_id], world=self, history=self.history, mix=self.mix, rng=self.rng)
        self.members[raft_id] = member
        self._tick_later(member)
        self._run_on(member, member.process)

    def _tick_later(self, member: Member) -> None:
        jitter = 0.0 if self.calm else self.mix.tick_jitter
        period = max(1, round(TICK * self.rng.uniform(1 - jitter, 1 + jitter)))

        def tick() -> None:
            if not member.dead:
                member.node.tick()
                if self.mix.lazy_commit and self.rng.random() < 0.5:
                    member.node.announce_commit()
                self._run_on(member, member.process)
                self._tick_later(member)

        self.schedule(period, tick)

    def crash(self, raft_id: int) -> None:
        """Crashes a member, possibly losing unsynced writes, and schedules its restart."""
        member = self.members.pop(raft_id, None)
        if member is None:
            return
        member.dead = True
        self.crashes += 1
        self.disks[raft_id].lose_power(torn_batches=self.mix.torn_batches)
        self.schedule(self.rng.randint(1, 20 * TICK), lambda: self._start(raft_id))
        for other in self.members.values():
            if self._chance(self.mix.report_exits):
                self.report_exit(other, raft_id)

    def report_exit(self, member: Member, raft_id: int) -> None:
        """Tells a member, after a random delay, that another one's process has ended."""

        def report() -> None:
            member.node.report_exit(raft_id)
            member.process()

        self.schedule(self.rng.randint(1, self.mix.longest_delay), lambda: self._run_on(member, report))

    def _remove(self, member: Member) -> None:
        """Shuts a removed member down permanently."""
        member.dead = True
        self.members.pop(member.raft_id, None)
        self.disks.pop(member.raft_id, None)

    def leaders(self) -> list[Member]:
        """Returns the members that believe they are the leader."""
        return [member for member in self.members.values() if member.node.role is Role.LEADER]

    # ---- the World protocol ----------------------------------------------------------------------

    def sync_later(self, member: Member) -> None:
        """Completes a member's sync after a random delay."""
        longest = 2 if self.calm else self.mix.longest_sync
        self.schedule(self.rng.randint(1, longest), lambda: self._run_on(member, member.sync_done))

    def apply_later(self, member: Member) -> None:
        """Applies a member's committed entries after a random delay."""

        def apply() -> None:
            member.apply_some()
            member.process()

        self.schedule(self.rng.randint(1, 3 * TICK), lambda: self._run_on(member, apply))

    def send(self, message: Message) -> None:
        """Sends a message, which may be dropped or duplicated."""
        self.messages += 1
        lost = (message.sender, message.to) in self._cut
        if not self.calm:
            lost = lost or self.rng.random() < self.mix.drop
            if self.rng.random() < self.mix.duplicate:
                self._deliver_later(message)
        if message.kind is MessageKind.SNAPSHOT:
            self._send_snapshot(message, lost=lost)
        elif not lost:
            self._deliver_later(message)
        elif self.rng.random() < self.mix.report_drops:
            self._report_unreachable(message)

    def _report_unreachable(self, message: Message) -> None:
        def report() -> None:
            sender = self.members.get(message.sender)
            if sender is not None:
                sender.node.report_unreachable(message.to)

        self.schedule(1, report)

    def _send_snapshot(self, message: Message, *, lost: bool) -> None:
        """Sends the sender's latest snapshot, which may be newer than the one that the core requested."""
        sender = self.members.get(message.sender)
        if sender is None:
            return
        if not lost:
            self._deliver_later(replace(message, snapshot=self.disks[message.sender].recover().snapshot))

        def report() -> None:
            if not sender.dead:
                sender.node.report_snapshot(message.to, ok=not lost)
                self._run_on(sender, sender.process)

        self.schedule(self.rng.randint(1, 5 * TICK), report)

    def _deliver_later(self, message: Message) -> None:
        longest = 2 if self.calm else self.mix.longest_delay

        def deliver() -> None:
            member = self.members.get(message.to)
            if member is not None and (message.sender, message.to) not in self._cut:
                member.node.step(message)
                self._run_on(member, member.process)

        self.schedule(self.rng.randint(1, longest), deliver)

    # ---- workload and faults ---------------------------------------------------------------------

    def run_workload(self, ticks: int) -> None:
        """Runs the client workload while injecting faults."""
        for _ in range(ticks):
            self.run(1)
            self._inject_faults()
            self._run_clients()

    def _chance(self, rate: float) -> bool:
        return rate > 0 and self.rng.random() < rate

    def _inject_faults(self) -> None:
        mix, rng = self.mix, self.rng
        if self._chance(mix.leader_crash) and (leaders := self.leaders()):
            self.crash(rng.choice(leaders).raft_id)
        for member in self.members.values():
            if self._chance(mix.false_exit):
                self.report_exit(member, member.node.leader_id)
        if self._chance(mix.power_loss):
            for raft_id in list(self.members):
                self.crash(raft_id)
        while self._chance(mix.forced_election) and self.members:
            self._force_election(self.members[rng.choice(sorted(self.members))])
        ids = sorted(self.disks)
        if self._chance(mix.partition):
            side = {raft_id for raft_id in ids if rng.random() < 0.5}
            self._cut = {(a, b) for a in ids for b in ids if (a in side) != (b in side)}
        if self._chance(mix.one_way):
            self._cut.add((rng.choice(ids), rng.choice(ids)))
        if self._cut and rng.random() < 0.05:
            self._cut.clear()

    def _force_election(self, member: Member) -> None:
        state = member.node._state
        if election.may_campaign(state):
            election.start_election(state, transferred=True)
            self._run_on(member, member.process)

    def _run_clients(self) -> None:
        mix, rng = self.mix, self.rng
        for leader in self.leaders():
            if self._chance(mix.propose):
                self._run_on(leader, lambda leader=leader: self.propose(leader))  # type: ignore[misc]
            if self._chance(mix.transfer):
                leader.node.transfer(rng.choice(sorted(self.disks)))
            if self._chance(mix.membership):
                self._change_members(leader)
            self._run_on(leader, leader.process)
        if self._chance(mix.read) and self.members:
            reader = self.members[rng.choice(sorted(self.members))]
            context = f"{reader.raft_id}.{next(self._names)}".encode()
            reader.read_floors[context] = self.history.floor
            reader.node.read_index(context)
            self._run_on(reader, reader.process)

    def propose(self, leader: Member) -> None:
        """Proposes a small batch of commands."""
        data = [b"%d" % next(self._names) for _ in range(self.rng.choice((1, 1, 3, 8)))]
        proposed = leader.node.propose(data)
        if isinstance(proposed, Proposed):
            for index, payload in enumerate(data, proposed.first_index):
                leader.proposed[index, proposed.term] = payload
        leader.process()

    def _change_members(self, leader: Member) -> None:
        rng = self.rng
        membership = leader.node.membership
        action = rng.choice(tuple(MembershipAction))
        if action is MembershipAction.ADD_LEARNER:
            if len(membership.members) >= 7:
                return
            member = ClusterMember(100 + next(self._names), "node-new", "a:1", Suffrage.LEARNER)
        else:
            member = replace(rng.choice(membership.members), address=f"a:{rng.randint(1, 9)}")
        if isinstance(leader.node.propose_membership(MembershipChange(action, member)), Proposed):
            self.changes += 1
            if action is MembershipAction.ADD_LEARNER:
                self.disks[member.raft_id] = Disk(rng, Image())
                self._start(member.raft_id)

    # ---- recovery --------------------------------------------------------------------------------

    def heal(self) -> None:
        """Stops all faults, restarts all members and checks that a write commits and they converge."""
        self.calm = True
        self.mix = replace(self.mix, crash_at_send=0, crash_at_sync=0, failed_sync=0, slow_apply=0, drop=0, duplicate=0)
        self._cut.clear()
        for member in self.members.values():
            member._mix = self.mix
        for raft_id in sorted(self.disks):
            self._start(raft_id)
        marker: int | None = None
        for _ in range(60):
            self.run(10)
            leaders = self.leaders()
            if marker is None or marker not in self.history.acknowledged:
                for leader in leaders:
                    proposed = leader.node.propose([b"after healing"])
                    if isinstance(proposed, Proposed):
                        marker = proposed.first_index
                        leader.proposed[marker, proposed.term] = b"after healing"
                    self._run_on(leader, leader.process)
            elif leaders and self._converged(max(leaders, key=lambda leader: leader.node.term)):
                self.history.check_acknowledged_kept()
                return
        raise InvariantError(f"no progress after healing: {self.describe()}")

    def _converged(self, leader: Member) -> bool:
        members = [self.members.get(member.raft_id) for member in leader.node.membership.members]
        return all(member is not None and member.applied == leader.node.last_index for member in members)

    def describe(self) -> str:
        """Returns a summary of every member's state."""
        return "; ".join(
            f"{member.raft_id} {member.node.role.value} term={member.node.term} last={member.node.last_index} "
            f"commit={member.node.commit_index} applied={member.applied}"
            for member in self.members.values()
        )


def run_seed(seed: int, ticks: int = 150) -> SimulatedManagers:
    """Runs one simulation with faults and then heals the cluster.

    Raises:
        InvariantError: An invariant was violated.
    """
    world = SimulatedManagers(seed)
    world.run_workload(ticks)
    world.heal()
    return world

"""Tests for a multi-member engine, with real disks and an in-memory network."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from orch_consensus.engine import Member, MembershipAction, MembershipChange, Observer, Role, Suffrage
from orch_consensus.errors import (
    MembershipError,
    NotLeader,
    ProposalError,
    ProposalOutcomeUnknown,
    ReadUnconfirmed,
    Removed,
)
from orch_manager.observability.metrics import ManagerMetrics, RaftObserver
from orch_raft import driver
from orch_raft.driver import ReplicatedEngine
from orch_raft.limits import EngineOptions
from orch_raft.storage import bootstrap_cluster, prepare_joiner
from orch_support import loggers
from unit.raft.counting_machine import CountingMachine
from unit.raft.memory_network import MemoryNetwork, MemoryTransport

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("steady_leader")]

TIMEOUT_S = 20.0
OPTIONS = EngineOptions(
    max_proposal_bytes=4096,
    max_batch_bytes=8192,
    max_batch_entries=64,
    segment_bytes=32 * 1024,
    snapshot_every_entries=200,
    keep_entries=20,
    heartbeat_ms=20,
    election_ms=150,
)


def run(body: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(50):
            await body()

    asyncio.run(bounded())


async def until(condition: Callable[[], bool], what: str) -> None:
    """Polls a condition until it holds or the deadline passes."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while not condition():  # noqa: ASYNC110  # there is no event to wait for
                await asyncio.sleep(0.005)
    except TimeoutError:
        pytest.fail(f"timed out after {TIMEOUT_S:g} s waiting until {what}")


class Cluster:
    """Engines by Raft ID, each with its own directory."""

    def __init__(self, directory: Path, options: EngineOptions = OPTIONS) -> None:
        self.directory = directory
        self.options = options
        self.network = MemoryNetwork()
        self.engines: dict[int, ReplicatedEngine] = {}
        self.machines: dict[int, CountingMachine] = {}

    def path(self, raft_id: int) -> Path:
        """Returns a member's state directory."""
        return self.directory / f"member-{raft_id}"

    def create(self, raft_id: int, observer: Observer | None = None) -> ReplicatedEngine:
        """Creates an engine for a member's directory."""
        self.machines[raft_id] = CountingMachine()
        self.engines[raft_id] = ReplicatedEngine(
            self.path(raft_id),
            self.machines[raft_id],
            transport=MemoryTransport(self.network),
            options=self.options,
            rng=random.Random(raft_id),
            observer=observer,
        )
        return self.engines[raft_id]

    async def grow(self, count: int) -> None:
        """Bootstraps a cluster and grows it to `count` members."""
        bootstrap_cluster(self.path(1), Member(1, "node-1", "memory:1"))
        await self.create(1).start()
        for raft_id in range(2, count + 1):
            await self.join(raft_id)

    async def join(self, raft_id: int) -> None:
        """Adds a learner and promotes it once it has caught up."""
        member = Member(raft_id, f"node-{raft_id}", f"memory:{raft_id}")
        prepare_joiner(self.path(raft_id), raft_id)
        await self.create(raft_id).start()
        leader = await self.leader()
        await leader.change_membership(MembershipChange(MembershipAction.ADD_LEARNER, member), timeout_s=TIMEOUT_S)
        await until(
            lambda: any(peer.raft_id == raft_id and peer.caught_up for peer in leader.status().peers), "it caught up"
        )
        await leader.change_membership(MembershipChange(MembershipAction.PROMOTE, member), timeout_s=TIMEOUT_S)

    async def leader(self) -> ReplicatedEngine:
        """Waits for a single reachable leader and returns it."""
        found: list[ReplicatedEngine] = []

        def find_leader() -> bool:
            found[:] = [
                engine
                for raft_id, engine in self.engines.items()
                if raft_id not in self.network.cut and engine._loop.is_ready_leader
            ]
            return len(found) == 1

        await until(find_leader, "one member leads")
        return found[0]

    async def agree(self, *raft_ids: int) -> None:
        """Waits until the members have applied the same commands."""
        machines = [self.machines[raft_id] for raft_id in raft_ids or self.engines]
        await until(lambda: all(machine.commands == machines[0].commands for machine in machines), "all members agree")

    async def stop(self) -> None:
        """Stops all engines."""
        for engine in self.engines.values():
            await engine.stop()


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return Cluster(tmp_path)


def test_members_join_and_converge(cluster: Cluster) -> None:
    """Joining members apply all earlier and later commands in order, and keep them across a restart."""

    async def body() -> None:
        await cluster.grow(1)
        for number in range(30):
            await cluster.engines[1].propose(b"before %d" % number, timeout_s=TIMEOUT_S)
        for raft_id in (2, 3):
            await cluster.join(raft_id)
        leader = await cluster.leader()
        await asyncio.gather(*(leader.propose(b"%d" % number, timeout_s=TIMEOUT_S) for number in range(100)))
        await cluster.agree()
        assert len(cluster.machines[3].commands) == 130
        assert {member.suffrage for member in cluster.engines[3].status().members} == {Suffrage.VOTER}
        await cluster.stop()
        await asyncio.gather(*(cluster.create(raft_id).start() for raft_id in (1, 2, 3)))
        await cluster.leader()
        await cluster.agree()
        assert len(cluster.machines[2].commands) == 130
        await cluster.stop()

    run(body)


def test_a_new_leader_has_everything_acknowledged(cluster: Cluster) -> None:
    """An isolated leader is replaced without losing acknowledged writes, and rejoins as a follower."""

    async def body() -> None:
        await cluster.grow(3)
        old = await cluster.leader()
        for number in range(50):
            await old.propose(b"%d" % number, timeout_s=TIMEOUT_S)
        cluster.network.cut.add(old.status().member_id)
        lost = asyncio.create_task(old.propose(b"lost?", timeout_s=TIMEOUT_S))
        new = await cluster.leader()
        assert new is not old
        await new.propose(b"after", timeout_s=TIMEOUT_S)
        await new.read_barrier()
        commands = cluster.machines[new.status().member_id].commands
        assert commands == [*(b"%d" % number for number in range(50)), b"after"]
        with pytest.raises(ProposalOutcomeUnknown):
            await lost
        with pytest.raises(NotLeader):
            await old.propose(b"x", timeout_s=TIMEOUT_S)
        cluster.network.cut.clear()
        await cluster.agree()
        await cluster.stop()

    run(body)


def test_lagging_member_installs_snapshot(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    """A lagging member installs a snapshot despite a failed first attempt, and logs and counts it."""
    caplog.set_level("INFO", loggers.ROOT)
    metrics = ManagerMetrics()

    async def body() -> None:
        await cluster.grow(3)
        leader = await cluster.leader()
        away = next(raft_id for raft_id in (1, 2, 3) if raft_id != leader.status().member_id)
        await leader.propose(b"first", timeout_s=TIMEOUT_S)
        await cluster.agree()
        await cluster.engines[away].stop()
        for start in range(0, 1000, 50):
            batch = (b"%d" % number + b"x" * 300 for number in range(start, start + 50))
            await asyncio.gather(*(leader.propose(data, timeout_s=TIMEOUT_S) for data in batch))
        cluster.network.fail_snapshots = 1
        await cluster.create(away, RaftObserver(metrics)).start()
        await cluster.agree()
        assert metrics.registry.get_sample_value("orch_raft_snapshots_installed_total") >= 1
        assert "raft.snapshot_installed" in caplog.text
        assert cluster.machines[away].restored >= 1
        assert cluster.network.snapshots_sent >= 1
        await leader.propose(b"last", timeout_s=TIMEOUT_S)
        await cluster.agree()
        await cluster.engines[away].stop()
        await cluster.create(away).start()
        await cluster.agree()
        assert cluster.machines[away].commands[-1] == b"last"
        await cluster.stop()

    run(body)


def test_reads_are_linearizable_on_every_member(cluster: Cluster) -> None:
    """A read barrier on any member covers all acknowledged writes. It fails on an isolated member."""

    async def body() -> None:
        await cluster.grow(3)
        leader = await cluster.leader()
        for number in range(20):
            applied = await leader.propose(b"%d" % number, timeout_s=TIMEOUT_S)
            for raft_id, engine in cluster.engines.items():
                assert await engine.read_barrier() >= applied.index
                assert len(cluster.machines[raft_id].commands) == number + 1
        alone = leader.status().member_id
        cluster.network.cut.add(alone)
        with pytest.raises(ReadUnconfirmed, match="cannot guarantee an up-to-date read"):
            await leader.read_barrier(timeout_s=0.5)
        assert await (await cluster.leader()).read_barrier() >= applied.index
        await cluster.stop()

    run(body)


def test_leadership_transfer(cluster: Cluster) -> None:
    """A transfer makes the target the leader without losing writes. An invalid target is refused."""

    async def body() -> None:
        await cluster.grow(3)
        leader = await cluster.leader()
        writes = [asyncio.create_task(leader.propose(b"%d" % number, timeout_s=TIMEOUT_S)) for number in range(200)]
        await asyncio.sleep(0)
        target = next(raft_id for raft_id in (1, 2, 3) if raft_id != leader.status().member_id)
        with pytest.raises(MembershipError, match="it is not a voter"):
            await leader.transfer_leadership(99, timeout_s=TIMEOUT_S)
        await leader.transfer_leadership(target, timeout_s=TIMEOUT_S)
        await until(lambda: cluster.engines[target].status().role is Role.LEADER, "the target leads")
        outcomes = await asyncio.gather(*writes, return_exceptions=True)
        await cluster.agree()
        acknowledged = sum(not isinstance(outcome, BaseException) for outcome in outcomes)
        assert all(isinstance(outcome, ProposalError) for outcome in outcomes if isinstance(outcome, BaseException))
        assert len(cluster.machines[target].commands) >= acknowledged
        await cluster.stop()

    run(body)


def test_stopping_leader_transfers_leadership(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A leader that stops gracefully is replaced without an election timeout."""
    # No election timeout expires during the test, so only a handover can produce a new leader.
    cluster = Cluster(tmp_path, replace(OPTIONS, election_ms=60_000))

    async def body() -> None:
        await cluster.grow(3)
        leader = await cluster.leader()
        with monkeypatch.context() as patch:
            patch.setattr(driver, "_HANDOVER_TIMEOUT_S", TIMEOUT_S)
            await leader.stop()
        del cluster.engines[leader.status().member_id]
        await (await cluster.leader()).propose(b"next", timeout_s=TIMEOUT_S)
        await cluster.stop()

    run(body)


def test_removed_member_stops(cluster: Cluster) -> None:
    """A removed member stops with an explanation, the others continue, and its ID cannot be reused."""

    async def body() -> None:
        await cluster.grow(3)
        leader = await cluster.leader()
        gone = next(raft_id for raft_id in (1, 2, 3) if raft_id != leader.status().member_id)
        member = Member(gone, f"node-{gone}")
        await leader.change_membership(MembershipChange(MembershipAction.REMOVE, member), timeout_s=TIMEOUT_S)
        with pytest.raises(Removed, match="was removed from the cluster"):
            await asyncio.wait_for(cluster.engines[gone].wait_stopped(), TIMEOUT_S)
        await leader.propose(b"x", timeout_s=TIMEOUT_S)
        assert leader.status().removed_ids == {gone}
        with pytest.raises(MembershipError, match="cannot be reused"):
            await leader.change_membership(MembershipChange(MembershipAction.ADD_LEARNER, member), timeout_s=TIMEOUT_S)
        await cluster.stop()

    run(body)


def test_a_leader_can_remove_itself(cluster: Cluster) -> None:
    """A leader commits its own removal and stops, and another member takes over."""

    async def body() -> None:
        await cluster.grow(3)
        leader = await cluster.leader()
        raft_id = leader.status().member_id
        change = MembershipChange(MembershipAction.REMOVE, Member(raft_id, f"node-{raft_id}"))
        await leader.change_membership(change, timeout_s=TIMEOUT_S)
        with pytest.raises(Removed):
            await asyncio.wait_for(leader.wait_stopped(), TIMEOUT_S)
        await leader.stop()
        del cluster.engines[raft_id]
        new = await cluster.leader()
        assert len(new.status().members) == 2
        await new.propose(b"x", timeout_s=TIMEOUT_S)
        await cluster.stop()

    run(body)


def test_a_joiner_does_not_lead_by_itself(cluster: Cluster) -> None:
    """A member without a snapshot never campaigns and refuses writes, even after a restart."""

    async def body() -> None:
        prepare_joiner(cluster.path(7), 7)
        for _ in range(2):
            engine = cluster.create(7)
            await engine.start()
            await asyncio.sleep(0.5)
            assert engine.status().role is Role.FOLLOWER
            assert engine.status().term == 0
            assert engine.status().members == ()
            with pytest.raises(NotLeader):
                await engine.propose(b"x", timeout_s=TIMEOUT_S)
            await engine.stop()

    run(body)

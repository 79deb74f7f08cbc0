"""Randomised simulation of network, disk and process faults, with invariants checked after every step.

A failure reports its seed. `run_seed(SEED, ticks)` reproduces it.
"""

import os
from dataclasses import replace

import pytest

from support.simulation.raft.cluster import SimulatedManagers, run_seed
from support.simulation.raft.faults import FaultMix
from support.simulation.raft.member import Member

_SEEDS_PER_TEST = 20
_TESTS = 20
#: The long run uses a thousand seeds and more ticks per seed.
_LONG_TESTS = int(os.environ.get("ORCH_RAFT_LONG_TESTS", "20"))
_LONG_SEEDS_PER_TEST = 50


def _run(first: int, count: int, ticks: int) -> list[SimulatedManagers]:
    worlds = []
    for seed in range(first, first + count):
        try:
            worlds.append(run_seed(seed, ticks))
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error}") from error
    return worlds


@pytest.mark.parametrize("part", [0, *(pytest.param(part, marks=pytest.mark.long) for part in range(1, _TESTS))])
def test_invariants_hold_under_faults(part: int) -> None:
    """Safety and linearizability hold under random faults, and the cluster recovers afterwards."""
    worlds = _run(part * _SEEDS_PER_TEST, _SEEDS_PER_TEST, ticks=300)
    # Guard against a simulation that passes because nothing happens.
    assert sum(world.history.elections for world in worlds) > _SEEDS_PER_TEST
    assert sum(len(world.history.acknowledged) for world in worlds) > 10 * _SEEDS_PER_TEST
    assert sum(world.crashes for world in worlds) > _SEEDS_PER_TEST


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("part", range(_LONG_TESTS))
def test_invariants_hold_under_faults_long(part: int) -> None:
    """The invariants hold for many more seeds."""
    _run(1_000_000 + part * _LONG_SEEDS_PER_TEST, _LONG_SEEDS_PER_TEST, ticks=600)


@pytest.mark.parametrize("seed", range(15))
def test_total_power_loss_keeps_acknowledged_writes(seed: int) -> None:
    """Acknowledged writes survive when all managers lose power at once."""
    world = SimulatedManagers(seed, FaultMix.calm(longest_sync=40))
    for _ in range(6):
        world.run_workload(60)
        for raft_id in list(world.members):
            world.crash(raft_id)
    world.heal()
    assert len(world.history.acknowledged) > 20


def _settled(seed: int, voters: int) -> tuple[SimulatedManagers, Member]:
    """Returns a cluster under load and its leader."""
    world = SimulatedManagers(seed, replace(FaultMix.calm(longest_sync=3), voters=voters))
    world.heal()
    world.calm = False
    world.run_workload(5)
    (leader,) = world.leaders()
    return world, leader


@pytest.mark.slow
@pytest.mark.parametrize("voters", [3, 4, 5, 7])
def test_exit_of_the_leader_is_followed_by_an_early_election(voters: int) -> None:
    """Nearly always, a successor is elected in the next term, before any election timeout could have expired."""
    early = 0
    for seed in range(40):
        world, leader = _settled(seed, voters)
        world.crash(leader.raft_id)
        del world.disks[leader.raft_id]  # it stays down
        world.run(7)
        early += [successor.node.term for successor in world.leaders()] == [leader.node.term + 1]
    assert early >= 38


@pytest.mark.slow
@pytest.mark.parametrize("voters", [2, 3, 4, 5])
def test_false_reports_to_a_minority_never_change_the_term(voters: int) -> None:
    """Followers that are too few for a quorum cannot depose the leader, however often they suspect it."""
    for seed in range(5):
        world, leader = _settled(seed, voters)
        term = leader.node.term
        followers = [member for member in world.members.values() if member is not leader]
        refused = world.rng.sample(followers, voters // 2)
        for _ in range(60):
            for member in refused:
                world.report_exit(member, leader.raft_id)
            world.run_workload(1)
        assert world.leaders() == [leader]
        assert {member.node.term for member in world.members.values()} == {term}


def test_simulation_is_deterministic() -> None:
    """The same seed produces the same run."""
    runs = [(world.messages, world.crashes, world.describe()) for world in (run_seed(3), run_seed(3))]
    assert runs[0] == runs[1]


@pytest.mark.long
def test_simulation_coverage() -> None:
    """The runs include elections, crashes, reads, membership changes and every cluster size."""
    worlds = _run(6000, 40, ticks=300)
    assert {world.mix.voters for world in worlds} == {3, 4, 5, 6, 7}
    assert sum(world.changes for world in worlds) > 50
    assert sum(world.history.reads for world in worlds) > 300
    assert sum(world.history.elections for world in worlds) > 150
    assert sum(world.crashes for world in worlds) > 300

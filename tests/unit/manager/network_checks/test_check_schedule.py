"""When the leader checks the network of each node, and in which groups."""

import random
from collections import Counter
from collections.abc import Callable, Collection
from itertools import combinations, pairwise

import pytest

from orch_manager.network_checks.schedule import CheckSchedule

HOUR_S = 3600


class Leader:
    """Drives a schedule second by second. Each check ends at once."""

    def __init__(self, nodes: int) -> None:
        self.nodes: dict[str, list[str]] = {f"n{number}": [] for number in range(nodes)}
        self.schedule = CheckSchedule(self.nodes, 0, random.Random(1).uniform)
        self.now_s = 0
        self.checks: list[tuple[int, list[str]]] = []
        self.troubled: Collection[str] = ()
        self.silent: Collection[str] = ()

    def run(self, seconds: int, each_second: Callable[[], None] = lambda: None) -> None:
        for _ in range(seconds):
            self.now_s += 1
            each_second()
            while group := self.schedule.start(self.nodes, self.now_s):
                self.checks.append((self.now_s, group))
                if set(group) & set(self.silent):
                    self.schedule.abandon(group, self.silent, self.now_s)
                else:
                    self.schedule.finish(group, self.now_s, has_problems=bool(set(group) & set(self.troubled)))

    def times(self, node_id: str) -> list[int]:
        return [time_s for time_s, group in self.checks if node_id in group]

    def most_checks(self) -> int:
        return max(Counter(node_id for _, group in self.checks for node_id in group).values())


@pytest.mark.parametrize("nodes", [1, 2, 8, 9, 17, 60])
def test_each_node_is_checked_every_three_minutes_at_a_constant_cost(nodes: int) -> None:
    """No group is too large, and no node is left over for a group of its own."""
    leader = Leader(nodes)
    leader.run(HOUR_S)
    for node_id in leader.nodes:
        times = leader.times(node_id)
        assert times[0] <= 30
        assert max(later - earlier for earlier, later in pairwise(times)) <= 180
    assert leader.most_checks() <= 30
    assert all(min(nodes, 3) <= len(group) <= 8 for _, group in leader.checks)


def test_the_groups_change() -> None:
    """In time, nearly every path of a cluster with several groups is tested."""
    leader = Leader(16)
    leader.run(2 * HOUR_S)
    tested = {frozenset(pair) for _, group in leader.checks for pair in combinations(group, 2)}
    assert len(tested) > 0.9 * 16 * 15 / 2


@pytest.mark.parametrize("nodes", [1, 3, 20])
def test_endless_changes_slow_the_checks_down(nodes: int) -> None:
    """The first changes are checked ten seconds apart. In an hour, 48 checks would cost 0.2 % of a core."""
    leader = Leader(nodes)
    leader.run(HOUR_S, lambda: leader.schedule.request(leader.nodes, leader.now_s))
    assert leader.times("n0")[:3] == [1, 11, 21]
    assert leader.most_checks() < 48


def test_a_joining_node_is_checked_at_once_without_wearing_out_the_others() -> None:
    """Fifty nodes join one after the other."""
    leader = Leader(1)
    for number in range(1, 51):
        leader.nodes[f"n{number}"] = []
        leader.schedule.request([f"n{number}"], leader.now_s)
        leader.run(1)
        assert leader.times(f"n{number}") == [leader.now_s]
    assert all(len(group) > 1 for _, group in leader.checks)
    assert leader.most_checks() <= 10


def test_a_problem_is_rechecked_in_the_same_group() -> None:
    """The rechecks leave the rate limit untouched, so a change after the repair is checked at once."""
    leader = Leader(24)
    leader.run(200)
    leader.troubled = ["n0"]
    leader.run(200)
    leader.checks.clear()
    leader.run(900)
    assert len({frozenset(group) for _, group in leader.checks if "n0" in group}) == 1
    assert len(leader.times("n0")) == 30
    leader.troubled = ()
    leader.run(45)
    leader.schedule.request(["n0"], leader.now_s)
    leader.run(1)
    assert leader.times("n0")[-1] == leader.now_s


def test_a_new_leader_checks_the_nodes_of_a_stored_problem_together() -> None:
    """Otherwise, no check could disprove the problem."""
    leader = Leader(40)
    leader.nodes["n3"] = leader.nodes["n30"] = ["n3", "n30"]
    leader.run(30)
    assert any({"n3", "n30"} <= set(group) for _, group in leader.checks)


def test_a_silent_node_does_not_keep_the_others_from_being_checked() -> None:
    """The silent node is tried again, but more and more rarely."""
    leader = Leader(3)
    leader.silent = ["n0"]
    leader.run(HOUR_S)
    completed = [time_s for time_s, group in leader.checks if "n0" not in group]
    assert completed[0] <= 31
    assert max(later - earlier for earlier, later in pairwise(completed)) <= 190
    assert 20 <= len(leader.times("n0")) <= 30


def test_a_node_is_in_one_check_at_a_time() -> None:
    """A node that joins during a check waits for the others, instead of being checked alone."""
    schedule = CheckSchedule([], 0, random.Random(1).uniform)
    first = schedule.start({"a": [], "b": []}, 0)
    nodes: dict[str, list[str]] = {"a": [], "b": [], "c": []}
    assert schedule.start(nodes, 1) == []
    schedule.finish(first, 2, has_problems=False)
    assert sorted(schedule.start(nodes, 2)) == ["a", "b", "c"]

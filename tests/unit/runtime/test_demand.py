"""Sizing of the supervisor's child pool."""

from __future__ import annotations

from orch_runtime.supervisor.demand import CALM_S, MOST, REMEMBERED_S, StartRate

LARGE = 1 << 40


def test_pool_grows_temporarily_after_a_burst() -> None:
    """After a burst, the pool grows to the size of the burst and later shrinks again."""
    demand = StartRate(4, LARGE)
    assert (demand.wanted(0.0), demand.changes_in(0.0)) == ((4, 4), None)
    for number in range(50):
        demand.asked(100.0 + number / 100)
    last = 100.49
    assert demand.wanted(last) == (4, 50), "none is made amid a burst, and none ended"
    assert demand.changes_in(last) == CALM_S
    calm = last + CALM_S + 0.01
    assert demand.wanted(calm) == (50, 50)
    demand.asked(last + 300)
    assert demand.wanted(last + 302) == (50, 50), "one start says nothing about bursts"
    over = last + REMEMBERED_S
    assert (demand.wanted(over), demand.changes_in(over)) == ((4, 4), None)


def test_pool_size_limits() -> None:
    """Sequential starts are not a burst, the pool size is capped, and a size of 0 disables the pool."""
    steady = StartRate(4, LARGE)
    for number in range(1000):
        steady.asked(number / 100)
        steady.refilled()
    assert steady.wanted(20.0) == (4, 4)
    slow, fast, none = StartRate(4, LARGE), StartRate(4, LARGE), StartRate(0, LARGE)
    for number in range(1000):
        slow.asked(number * (CALM_S + 1))
        fast.asked(number / 1000)
        none.asked(number / 1000)
    assert slow.wanted(1e4) == (4, 4)
    assert fast.wanted(10.0) == (MOST, MOST)
    assert none.wanted(10.0) == (0, 0)
    small = StartRate(4, 1 << 30)
    for number in range(1000):
        small.asked(number / 1000)
    assert small.wanted(10.0) == (10, 10), "a fiftieth of 1 GiB"

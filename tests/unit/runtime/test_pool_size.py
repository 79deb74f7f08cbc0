"""Sizing of the supervisor's child pool."""

from __future__ import annotations

from orch_runtime.supervisor.pool_size import BURST_GAP_S, MAX_POOL_SIZE, RETENTION_S, StartRate

LARGE = 1 << 40


def test_pool_grows_temporarily_after_a_burst() -> None:
    """After a burst, the pool grows to the size of the burst and later shrinks again."""
    demand = StartRate(4, LARGE)
    assert (demand.target_size(0.0), demand.next_change_s(0.0)) == ((4, 4), None)
    for number in range(50):
        demand.record_start(100.0 + number / 100)
    last = 100.49
    assert demand.target_size(last) == (4, 50), "the pool is not resized during a burst"
    assert demand.next_change_s(last) == BURST_GAP_S
    calm = last + BURST_GAP_S + 0.01
    assert demand.target_size(calm) == (50, 50)
    demand.record_start(last + 300)
    assert demand.target_size(last + 302) == (50, 50), "one start says nothing about bursts"
    over = last + RETENTION_S
    assert (demand.target_size(over), demand.next_change_s(over)) == ((4, 4), None)


def test_pool_size_limits() -> None:
    """Sequential starts are not a burst, the pool size is capped, and a size of 0 disables the pool."""
    steady = StartRate(4, LARGE)
    for number in range(1000):
        steady.record_start(number / 100)
        steady.record_refill()
    assert steady.target_size(20.0) == (4, 4)
    slow, fast, none = StartRate(4, LARGE), StartRate(4, LARGE), StartRate(0, LARGE)
    for number in range(1000):
        slow.record_start(number * (BURST_GAP_S + 1))
        fast.record_start(number / 1000)
        none.record_start(number / 1000)
    assert slow.target_size(1e4) == (4, 4)
    assert fast.target_size(10.0) == (MAX_POOL_SIZE, MAX_POOL_SIZE)
    assert none.target_size(10.0) == (0, 0)
    small = StartRate(4, 1 << 30)
    for number in range(1000):
        small.record_start(number / 1000)
    assert small.target_size(10.0) == (10, 10), "a fiftieth of 1 GiB"

"""Tests for the watchdog that transfers leadership after repeated event loop stalls."""

from orch_raft.limits import RaftOptions
from orch_raft.watchdog import Load, LoopWatchdog

_OPTIONS = RaftOptions()
_TICK_S = _OPTIONS.tick_s
_STALL_S = _OPTIONS.election_ms / 2000


class Clock:
    """A fake clock that feeds ticks to a watchdog."""

    def __init__(self) -> None:
        self.now_s, self.cpu_s = 100.0, 1.0
        self.watchdog = LoopWatchdog(_OPTIONS)
        self.watchdog.tick(self.now_s, self.cpu_s)
        self.watchdog.loads = {2: Load.NORMAL, 3: Load.NORMAL}

    def tick(self, late_s: float = 0.0, *, is_busy: bool = False) -> float:
        self.cpu_s += late_s if is_busy else 0.0
        self.now_s += _TICK_S + late_s
        return self.watchdog.tick(self.now_s, self.cpu_s)

    def wait(self, duration_s: float) -> None:
        until_s = self.now_s + duration_s
        while self.now_s < until_s:
            self.tick()

    @property
    def transfers_leadership(self) -> bool:
        return self.successor(2, 3) is not None

    def successor(self, *candidates: int) -> int | None:
        is_due = self.watchdog.should_transfer_leadership(self.now_s)
        return self.watchdog.choose_successor(candidates, self.now_s) if is_due else None

    def stall_often(self, *, is_busy: bool = False) -> None:
        for _ in range(3):
            self.tick(_STALL_S * 2, is_busy=is_busy)


def test_stall_threshold() -> None:
    """Only a delay of at least half an election timeout is reported as a stall."""
    clock = Clock()
    assert clock.tick() == 0
    assert clock.tick(_STALL_S * 0.9) == 0
    assert abs(clock.tick(_STALL_S * 1.1) - _STALL_S * 1.1) < 1e-6


def test_three_stalls_trigger_transfer() -> None:
    """Three stalls within a minute trigger a transfer, at most once in ten minutes."""
    clock = Clock()
    for _ in range(2):
        clock.tick(_STALL_S * 2)
        assert not clock.transfers_leadership
    clock.tick(_STALL_S * 2)
    assert clock.transfers_leadership
    for _ in range(3):
        clock.tick(_STALL_S * 2)
        assert not clock.transfers_leadership, "the last transfer was too recent"
    clock.wait(601)
    for _ in range(3):
        clock.tick(_STALL_S * 2)
    assert clock.transfers_leadership


def test_the_successor_is_a_manager_that_does_not_stall() -> None:
    """A lone manager stays, and so does one whose followers stall too or have not said how they cope."""
    leader, follower = Clock(), Clock()
    leader.stall_often()
    follower.tick(_STALL_S * 2, is_busy=True)
    leader.watchdog.loads[2] = follower.watchdog.load(follower.now_s)
    assert [leader.successor(), leader.successor(2), leader.successor(4)] == [None] * 3
    assert leader.successor(2, 3) == 3
    follower.wait(61)
    assert follower.watchdog.load(follower.now_s) is Load.NORMAL


def test_load_that_follows_the_leadership_does_not_pass_it_round() -> None:
    """The leader's own work starts no transfer. Any other cause that the successor inherits starts only one."""
    first, second = Clock(), Clock()
    first.stall_often(is_busy=True)
    assert not first.transfers_leadership
    first.stall_often()
    assert first.transfers_leadership
    first.wait(120)
    second.watchdog.loads[1] = first.watchdog.load(first.now_s)
    second.stall_often()
    assert second.successor(3, 1) is None


def test_rare_stalls_are_ignored() -> None:
    """Fewer than three stalls a minute do not trigger a transfer."""
    clock = Clock()
    for _ in range(6):
        clock.tick(_STALL_S * 2)
        assert not clock.transfers_leadership
        clock.wait(31)

"""Tests for the watchdog that transfers leadership after repeated event loop stalls."""

from __future__ import annotations

from orch_raft.limits import EngineOptions
from orch_raft.watchdog import LoopWatchdog

_OPTIONS = EngineOptions()
_TICK_S = _OPTIONS.tick_s
_STALL_S = _OPTIONS.election_ms / 2000


class Clock:
    """A fake clock that feeds ticks to a watchdog."""

    def __init__(self) -> None:
        self.now_s = 100.0
        self.watchdog = LoopWatchdog(_OPTIONS)
        self.watchdog.tick(self.now_s)

    def tick(self, late_s: float = 0.0) -> float:
        self.now_s += _TICK_S + late_s
        return self.watchdog.tick(self.now_s)

    def wait(self, duration_s: float) -> None:
        until_s = self.now_s + duration_s
        while self.now_s < until_s:
            self.tick()

    @property
    def hands_over(self) -> bool:
        return self.watchdog.should_hand_over(self.now_s)


def test_stall_threshold() -> None:
    """Only a delay of at least half an election timeout is reported as a stall."""
    clock = Clock()
    assert clock.tick() == 0
    assert clock.tick(_STALL_S * 0.9) == 0
    assert abs(clock.tick(_STALL_S * 1.1) - _STALL_S * 1.1) < 1e-6


def test_three_stalls_trigger_transfer() -> None:
    """Three stalls within a minute trigger a transfer, at most once a minute."""
    clock = Clock()
    for _ in range(2):
        clock.tick(_STALL_S * 2)
        assert not clock.hands_over
    clock.tick(_STALL_S * 2)
    assert clock.hands_over
    for _ in range(3):
        clock.tick(_STALL_S * 2)
        assert not clock.hands_over, "the last transfer was too recent"
    clock.wait(61)
    for _ in range(3):
        clock.tick(_STALL_S * 2)
    assert clock.hands_over


def test_rare_stalls_are_ignored() -> None:
    """Fewer than three stalls a minute do not trigger a transfer."""
    clock = Clock()
    for _ in range(6):
        clock.tick(_STALL_S * 2)
        assert not clock.hands_over
        clock.wait(31)

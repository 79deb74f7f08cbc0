"""Detects event loop stalls. A stalled leader blocks the whole cluster."""

from collections import deque

from orch_raft.limits import EngineOptions

#: Number of stalls within the window that triggers a leadership transfer.
_STALLS = 3
_WINDOW_S = 60.0
#: Minimum interval between such transfers.
_PAUSE_S = 60.0


class LoopWatchdog:
    """Measures how late the engine's ticks fire.

    A delay of half an election timeout counts as a stall, because a longer one risks an election.
    """

    def __init__(self, options: EngineOptions) -> None:
        self._tick_s = options.tick_s
        self._stall_s = options.election_ms / 2000
        self._last_s = 0.0
        self._stalls: deque[float] = deque(maxlen=_STALLS)
        self._handed_over_s = float("-inf")

    def tick(self, now_s: float) -> float:
        """Records a tick and returns the length of the preceding stall in seconds, or 0."""
        late_s = now_s - self._last_s - self._tick_s if self._last_s else 0.0
        self._last_s = now_s
        if late_s < self._stall_s:
            return 0.0
        self._stalls.append(now_s)
        return late_s

    def pause(self) -> None:
        """Records that no tick is due, so that the time until the next one is not a stall."""
        self._last_s = 0.0

    def should_hand_over(self, now_s: float) -> bool:
        """Returns whether recent stalls call for a leadership transfer. True at most once a minute."""
        often = len(self._stalls) == _STALLS and now_s - self._stalls[0] < _WINDOW_S
        if not often or now_s - self._handed_over_s < _PAUSE_S:
            return False
        self._handed_over_s = now_s
        self._stalls.clear()
        return True

"""Detects event loop stalls. A stalled leader blocks the whole cluster."""

import math
from collections import deque
from collections.abc import Sequence
from enum import IntEnum

from orch_raft.limits import RaftOptions

#: Number of stalls within the window that triggers a leadership transfer.
_STALLS = 3
_WINDOW_S = 60.0
#: How long after such a transfer no member starts another.
_PAUSE_S = 600.0


class Load(IntEnum):
    """What a follower tells the leader about its own event loop."""

    NORMAL = 0
    STALLING = 1
    #: It has recently transferred its leadership. If its successor stalls too, the cause moves with the leadership.
    TRANSFERRED = 2


class LoopWatchdog:
    """Measures how late the datastore's ticks fire.

    A delay of half an election timeout counts as a stall, because a longer one risks an election.
    """

    def __init__(self, options: RaftOptions) -> None:
        self._tick_s = options.tick_s
        self._stall_s = options.election_ms / 1000 / 2
        self._last_s = self._last_cpu_s = 0.0
        #: The stalls in which the host held this process back.
        self._stalls: deque[float] = deque(maxlen=_STALLS)
        self._stalled_s = self._transferred_s = -math.inf
        #: What each follower has last reported, by Raft ID.
        self.loads: dict[int, int] = {}

    def tick(self, now_s: float, cpu_s: float) -> float:
        """Records a tick and the process's CPU time. Returns the length of the preceding stall in seconds, or 0."""
        late_s = now_s - self._last_s - self._tick_s if self._last_s else 0.0
        busy_s = cpu_s - self._last_cpu_s
        self._last_s = now_s
        self._last_cpu_s = cpu_s
        if late_s < self._stall_s:
            return 0.0
        self._stalled_s = now_s
        if 2 * busy_s < late_s:  # A leader's own work would stall its successor too.
            self._stalls.append(now_s)
        return late_s

    def pause(self) -> None:
        """Records that no tick is due, so that the time until the next one is not a stall."""
        self._last_s = 0.0

    def load(self, now_s: float) -> Load:
        """Returns what to tell the leader."""
        if now_s - self._transferred_s < _PAUSE_S:
            return Load.TRANSFERRED
        return Load.STALLING if now_s - self._stalled_s < _WINDOW_S else Load.NORMAL

    def should_transfer_leadership(self, now_s: float) -> bool:
        """Returns whether this member has stalled often, and has not just transferred its leadership."""
        often = len(self._stalls) == _STALLS and now_s - self._stalls[0] < _WINDOW_S
        return often and self.load(now_s) is not Load.TRANSFERRED

    def choose_successor(self, candidates: Sequence[int], now_s: float) -> int | None:
        """Returns the first candidate that would do better, if any, and records the transfer."""
        if any(self.loads.get(candidate) == Load.TRANSFERRED for candidate in candidates):
            return None
        successor = next((candidate for candidate in candidates if self.loads.get(candidate) == Load.NORMAL), None)
        if successor is not None:
            self._transferred_s = now_s
        return successor

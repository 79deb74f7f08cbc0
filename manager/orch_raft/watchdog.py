"""Detects stalls of the event loop, and decides when a stalling leader should transfer its leadership.

A stalled leader blocks the whole cluster.
"""

import math
from collections import deque
from collections.abc import Sequence
from enum import IntEnum

from orch_raft.limits import RaftOptions

#: Number of stalls within the window that triggers a leadership transfer.
_STALLS = 3
_WINDOW_S = 60.0
#: How long after a transfer because of stalls no member starts another such transfer.
_PAUSE_S = 600.0


class Load(IntEnum):
    """The health of a follower's event loop, which the follower reports in its heartbeat responses.

    A stalling leader uses it to choose its successor.
    """

    NORMAL = 0
    STALLING = 1
    #: The follower has recently given up the leadership because of stalls. If its successor stalls too, the cause moves
    #: with the leadership, so another transfer would not help.
    TRANSFERRED = 2


class LoopWatchdog:
    """Detects stalls of this member's event loop by measuring how late the Raft ticks fire.

    A delay of half an election timeout counts as a stall, because a longer delay risks an election.
    """

    def __init__(self, options: RaftOptions) -> None:
        self._tick_s = options.tick_s
        self._stall_s = options.election_ms / 1000 / 2
        self._last_s = self._last_cpu_s = 0.0
        #: The times of the latest stalls in which this process was mostly waiting for the host rather than computing.
        self._stalls: deque[float] = deque(maxlen=_STALLS)
        self._stalled_s = self._transferred_s = -math.inf
        #: The `Load` that each follower last reported, by Raft ID.
        self.loads: dict[int, int] = {}

    def tick(self, now_s: float, cpu_s: float) -> float:
        """Records a tick, and returns for how many seconds the event loop stalled before it, or 0 if it did not.

        `cpu_s` is the process's total CPU time. A stall that the process mostly spent computing does not count towards
        a leadership transfer.
        """
        late_s = now_s - self._last_s - self._tick_s if self._last_s else 0.0
        busy_s = cpu_s - self._last_cpu_s
        self._last_s = now_s
        self._last_cpu_s = cpu_s
        if late_s < self._stall_s:
            return 0.0
        self._stalled_s = now_s
        if 2 * busy_s < late_s:  # Ignore a stall caused by the leader's own work, which would stall its successor too.
            self._stalls.append(now_s)
        return late_s

    def pause(self) -> None:
        """Records that the tick timer has stopped, so that the gap until the next tick is not taken for a stall."""
        self._last_s = 0.0

    def load(self, now_s: float) -> Load:
        """Returns the health of this member's event loop, to be reported to the leader in heartbeat responses."""
        if now_s - self._transferred_s < _PAUSE_S:
            return Load.TRANSFERRED
        return Load.STALLING if now_s - self._stalled_s < _WINDOW_S else Load.NORMAL

    def should_transfer_leadership(self, now_s: float) -> bool:
        """Returns whether this member has stalled so often that it should give up the leadership.

        The result is False if it has recently transferred its leadership for that reason.
        """
        often = len(self._stalls) == _STALLS and now_s - self._stalls[0] < _WINDOW_S
        return often and self.load(now_s) is not Load.TRANSFERRED

    def choose_successor(self, candidates: Sequence[int], now_s: float) -> int | None:
        """Chooses the follower to which a stalling leader transfers its leadership, and records the transfer.

        Returns the first of `candidates` that reports a healthy event loop. Returns None if there is none, or if any of
        them has recently given up the leadership because of stalls.
        """
        if any(self.loads.get(candidate) == Load.TRANSFERRED for candidate in candidates):
            return None
        successor = next((candidate for candidate in candidates if self.loads.get(candidate) == Load.NORMAL), None)
        if successor is not None:
            self._transferred_s = now_s
        return successor

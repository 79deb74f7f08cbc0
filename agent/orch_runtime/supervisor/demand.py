"""How many spare children are worth their memory: a few always, and for a time as many as were asked for at once."""

from __future__ import annotations

#: Requests that come closer together than this belong to one burst, unless all spare children were there again in
#: between. Those for the next one are made when it is over.
CALM_S = 1.0
#: A node that has had a burst keeps ready for the next: updates and moved services mostly come as many as the last.
REMEMBERED_S = 600.0
MOST = 64
#: What a spare child takes, rounded up, and the part of a node's memory that all of them may take.
CHILD_BYTES = 2 << 20
MEMORY_PART = 50


class StartRate:
    """Counts starts. Times are seconds of a monotonic clock.

    Args:
        least: how many spare children there are in quiet times; 0: never any.
        memory_bytes: the node's.
    """

    def __init__(self, least: int, memory_bytes: int) -> None:
        self._least = least
        self._most = min(memory_bytes // MEMORY_PART // CHILD_BYTES, MOST)
        self._last = float("-inf")
        self._burst = 0
        self._largest = 0
        self._until = 0.0

    def asked(self, now: float) -> None:
        """A container was asked for."""
        self._burst = self._burst + 1 if now - self._last < CALM_S else 1
        self._last = now
        if now >= self._until:
            self._largest = 0
        if self._burst > self._least:
            self._largest = max(self._largest, min(self._burst, self._most))
            self._until = now + REMEMBERED_S

    def refilled(self) -> None:
        """All spare children are there: starts that come one by one need no more of them."""
        self._burst = 0

    def wanted(self, now: float) -> tuple[int, int]:
        """How many spare children to make up to, and beyond how many to end some."""
        if not self._least or now >= self._until:
            return self._least, self._least
        most = max(self._largest, self._least)
        return (self._least if now - self._last < CALM_S else most), most

    def changes_in(self, now: float) -> float | None:
        """Seconds until other numbers are wanted though nobody asks; None: never."""
        if not self._least or now >= self._until:
            return None
        return self._last + CALM_S - now if now - self._last < CALM_S else self._until - now

"""Sizes the child pool: a small minimum, raised temporarily to the size of the largest recent burst of starts."""

from __future__ import annotations

#: Starts less than this far apart form one burst, unless the pool was refilled between them. The pool grows only after
#: the burst is over.
BURST_GAP_S = 1.0
#: How long the pool stays enlarged. Updates and rescheduling tend to come in bursts of similar size.
RETENTION_S = 600.0
MAX_POOL_SIZE = 64
#: The memory of one pooled child, rounded up. The pool may use at most 1/50 of the node's memory.
CHILD_BYTES = 2 << 20
MEMORY_DIVISOR = 50


class StartRate:
    """A tracker of container start bursts. Times are monotonic seconds.

    Args:
        minimum: The pool size when idle. 0 disables the pool.
        memory_bytes: The node's total memory.
    """

    def __init__(self, minimum: int, memory_bytes: int) -> None:
        self._minimum = minimum
        self._maximum = min(memory_bytes // MEMORY_DIVISOR // CHILD_BYTES, MAX_POOL_SIZE)
        self._last = float("-inf")
        self._burst = 0
        self._largest = 0
        self._until = 0.0

    def record_start(self, now: float) -> None:
        """Records a container start."""
        self._burst = self._burst + 1 if now - self._last < BURST_GAP_S else 1
        self._last = now
        if now >= self._until:
            self._largest = 0
        if self._burst > self._minimum:
            self._largest = max(self._largest, min(self._burst, self._maximum))
            self._until = now + RETENTION_S

    def record_refill(self) -> None:
        """Records that the pool is full again, so that sequential starts do not count as a burst."""
        self._burst = 0

    def target_size(self, now: float) -> tuple[int, int]:
        """Returns the size to fill the pool to, and the size above which to shrink it."""
        if not self._minimum or now >= self._until:
            return self._minimum, self._minimum
        maximum = max(self._largest, self._minimum)
        return (self._minimum if now - self._last < BURST_GAP_S else maximum), maximum

    def next_change_s(self, now: float) -> float | None:
        """Returns the seconds until the target size next changes, or None. Assumes that no more containers start."""
        if not self._minimum or now >= self._until:
            return None
        return self._last + BURST_GAP_S - now if now - self._last < BURST_GAP_S else self._until - now

"""Merges log lines from several nodes by timestamp. A time window keeps silent nodes from blocking the output."""

from __future__ import annotations

import heapq
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from orch_proto.node_pb2 import LogLine

WINDOW_S: Final = 1.0
#: The buffer limits, above which the oldest lines are released immediately.
_BUFFERED_LINES: Final = 10_000
_BUFFERED_BYTES: Final = 16 << 20


class _BufferedLine(NamedTuple):
    timestamp_unix_ns: int
    #: Keeps lines with the same timestamp in the order of their arrival.
    sequence: int
    due_s: float
    line: LogLine


class LineMerger:
    """A buffer that orders log lines by timestamp.

    Args:
        now_s: returns monotonic seconds.
        window_s: how long a line waits for older lines from other nodes.
    """

    def __init__(self, now_s: Callable[[], float] = time.monotonic, window_s: float = WINDOW_S) -> None:
        #: How many streams of each node are open.
        self._open: Counter[str] = Counter()
        #: The time of each node's newest line.
        self._newest_ns: dict[str, int] = {}
        self._now_s = now_s
        self._window_s = window_s
        self._sequence = 0
        self._buffered: list[_BufferedLine] = []
        self._buffered_bytes = 0

    @property
    def finished(self) -> bool:
        """Whether all streams have closed and all lines have been taken."""
        return not self._open and not self._buffered

    def add_stream(self, node_id: str) -> None:
        """Registers a stream from a node."""
        self._open[node_id] += 1

    def add(self, node_id: str, lines: Iterable[LogLine]) -> None:
        """Buffers lines from a node."""
        due_s = self._now_s() + self._window_s
        for line in lines:
            self._sequence += 1
            self._buffered_bytes += len(line.line)
            self._newest_ns[node_id] = max(self._newest_ns.get(node_id, 0), line.timestamp_unix_ns)
            heapq.heappush(self._buffered, _BufferedLine(line.timestamp_unix_ns, self._sequence, due_s, line))

    def finish(self, node_id: str) -> None:
        """Records that one of a node's streams has closed."""
        self._open[node_id] -= 1
        if not self._open[node_id]:
            del self._open[node_id]

    def wait_s(self) -> float | None:
        """Returns the seconds until `take` releases the next line, or None if the buffer is empty."""
        if not self._buffered:
            return None
        return max(0.0, self._buffered[0].due_s - self._now_s())

    def take(self) -> list[LogLine]:
        """Returns the lines that no open stream can still precede, and those that have waited long enough."""
        lines = []
        now_s = self._now_s()
        passed_ns = min((self._newest_ns.get(node_id, 0) for node_id in self._open), default=math.inf)
        while self._buffered:
            oldest = self._buffered[0]
            must_wait = oldest.timestamp_unix_ns > passed_ns and oldest.due_s > now_s
            if must_wait and len(self._buffered) <= _BUFFERED_LINES and self._buffered_bytes <= _BUFFERED_BYTES:
                break
            self._buffered_bytes -= len(oldest.line.line)
            lines.append(heapq.heappop(self._buffered).line)
        return lines

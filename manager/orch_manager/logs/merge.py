"""Merges log lines from several nodes by timestamp. A time window keeps silent nodes from blocking the output."""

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
        #: The number of open streams, by node ID.
        self._open: Counter[str] = Counter()
        #: The timestamp of the newest line from each node, by node ID.
        self._newest_ns: dict[str, int] = {}
        self._now_s = now_s
        self._window_s = window_s
        self._sequence = 0
        self._buffered: list[_BufferedLine] = []
        self._buffered_bytes = 0

    @property
    def finished(self) -> bool:
        """Whether all nodes' log streams have closed, and all buffered lines have been taken."""
        return not self._open and not self._buffered

    def add_stream(self, node_id: str) -> None:
        """Registers a log stream from a node, so that `take` waits for its lines until `finish` is called."""
        self._open[node_id] += 1

    def add(self, node_id: str, lines: Iterable[LogLine]) -> None:
        """Adds log lines from a node to the buffer, from which `take` releases them in timestamp order."""
        due_s = self._now_s() + self._window_s
        for line in lines:
            self._sequence += 1
            self._buffered_bytes += len(line.line)
            self._newest_ns[node_id] = max(self._newest_ns.get(node_id, 0), line.timestamp_unix_ns)
            heapq.heappush(self._buffered, _BufferedLine(line.timestamp_unix_ns, self._sequence, due_s, line))

    def finish(self, node_id: str) -> None:
        """Records that one of a node's log streams has closed, so that the merge no longer waits for its lines."""
        self._open[node_id] -= 1
        if not self._open[node_id]:
            del self._open[node_id]

    def wait_s(self) -> float | None:
        """Returns the most seconds until `take` releases the next log line, or None if the buffer is empty."""
        if not self._buffered:
            return None
        return max(0.0, self._buffered[0].due_s - self._now_s())

    def take(self) -> list[LogLine]:
        """Removes and returns the buffered log lines that are ready, in the order of their timestamps.

        A line is ready once no open stream can still deliver an earlier line, once it has waited for the whole window,
        or if the buffer is over its limits.
        """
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

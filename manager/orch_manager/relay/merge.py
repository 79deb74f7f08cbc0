"""Merges log lines of several nodes by their time, within a window: nothing waits for a node that is silent."""

from __future__ import annotations

import heapq
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final

from orch_proto.node_pb2 import LogLine

#: How long a line may wait for an older one of another node.
WINDOW_S: Final = 1.0
#: Lines held at most; then the oldest go at once.
_HELD_LINES: Final = 10_000


class LineMerger:
    """Takes lines of nodes, gives them in order of their time.

    Args:
        now_s: the clock.
    """

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        #: How many streams of each node are open.
        self._open: Counter[str] = Counter()
        #: The time of each node's newest line.
        self._newest_ns: dict[str, int] = {}
        self._now_s = now_s
        self._sequence = 0
        self._held: list[tuple[int, int, float, LogLine]] = []

    @property
    def finished(self) -> bool:
        """True when every stream has given its last line and all were taken."""
        return not self._open and not self._held

    def begin(self, node_id: str) -> None:
        """Lines will come on one more stream of a node."""
        self._open[node_id] += 1

    def add(self, node_id: str, lines: Iterable[LogLine]) -> None:
        """Lines of one node."""
        arrived_s = self._now_s()
        for line in lines:
            self._sequence += 1
            self._newest_ns[node_id] = max(self._newest_ns.get(node_id, 0), line.timestamp_unix_ns)
            heapq.heappush(self._held, (line.timestamp_unix_ns, self._sequence, arrived_s, line))

    def finish(self, node_id: str) -> None:
        """One of a node's streams has no further line."""
        self._open[node_id] -= 1
        if not self._open[node_id]:
            del self._open[node_id]

    def wait_s(self) -> float | None:
        """How long to wait for further lines before `take` gives more; None: until some come."""
        if not self._held:
            return None
        return max(0.0, min(arrived_s for _, _, arrived_s, _ in self._held[:1]) + WINDOW_S - self._now_s())

    def take(self) -> list[LogLine]:
        """Returns the lines that every open node has passed, and those that have waited long enough."""
        lines = []
        now_s = self._now_s()
        passed_ns = min((self._newest_ns.get(node_id, 0) for node_id in self._open), default=math.inf)
        while self._held and (
            self._held[0][0] <= passed_ns or len(self._held) > _HELD_LINES or self._held[0][2] + WINDOW_S <= now_s
        ):
            lines.append(heapq.heappop(self._held)[3])
        return lines

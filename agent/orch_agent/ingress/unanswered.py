"""Derives from the proxy's counters which requests have reached a task but have had no response.

HAProxy has no counter for them: its count of client aborts includes downloads that were cancelled, and its count of
open requests includes WebSockets and streams. But it counts a server's response as soon as the headers arrive. A
request that was sent and has neither a response nor an error is therefore still waiting, or has been abandoned.
"""

import math
from collections import deque
from dataclasses import dataclass, field
from typing import Final

from orch_agent.ingress.reports import STATUSES, Sample
from orch_proto import defaults

#: The counters of the ways in which an attempt at a server ends, unless the client gives up.
_OUTCOMES: Final = (*STATUSES, "wretr", "wredis", "econ", "eresp")


@dataclass(slots=True)
class WaitingRequests:
    """Tracks the requests of one route that wait for the response of one task."""

    #: How many requests were waiting at the latest sample.
    count: int = 0
    #: Recent values of `count` with their monotonic times, oldest first. The first one is from before the time limit.
    _recent: deque[tuple[float, int]] = field(default_factory=lambda: deque([(-math.inf, 0)]))

    @property
    def overdue(self) -> int:
        """How many requests have been waiting at every sample for `ANALYSIS_OVERDUE_MS` or longer."""
        return min(count for _, count in self._recent)

    def update(self, sample: Sample, now_s: float, *, is_adopted: bool = False) -> int:
        """Takes the server's next sample, and returns how many clients have given up waiting since the previous one.

        Args:
            sample: the server's counters.
            now_s: the monotonic time.
            is_adopted: whether the server may have requests from before the agent started. The sample does not show
                when those were sent, so all open requests except streams are then assumed to be waiting.
        """
        increase = sample.increase
        ended = sum(increase.get(name, 0) for name in _OUTCOMES)
        without_response = max(0, self.count + increase.get("stot", 0) - ended)
        open_requests = max(0, sample.in_flight - sample.streams)
        self.count = open_requests if is_adopted else min(without_response, open_requests)
        # Closing a stream is a client abort too, so only requests that cannot still be open count as abandoned. While
        # downloads are open, some abandoned requests therefore seem to keep waiting.
        abandoned = min(max(0, without_response - open_requests), increase.get("cli_abrt", 0))

        self._recent.append((now_s, self.count))
        limit_s = now_s - defaults.ANALYSIS_OVERDUE_MS / 1000
        while len(self._recent) > 1 and self._recent[1][0] <= limit_s:
            self._recent.popleft()
        return abandoned

"""Detects tasks that accept requests but never answer them, from the proxy's counters.

The proxy waits an hour for a response, so its own error counters do not show that a task hangs.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from orch_agent.ingress.desired import RouteKey, ServerKey
from orch_agent.ingress.reports import COUNTERS, Sample
from orch_proto import defaults

#: The counters whose growth rules out a hang: the task has answered, or the proxy has trouble connecting to it.
_REACTIONS: Final = frozenset(COUNTERS) - {"stot", "cli_abrt"}
_FEWEST_REQUESTS: Final = 3


@dataclass(slots=True)
class _Silence:
    """A period in which a task has received a route's requests but has answered none."""

    since_s: float
    requests: int = 0
    counted: int = 0
    #: Whether a client has given up. As long as all clients wait, they may expect a slow answer, as in long polling.
    is_abandoned: bool = False


class HangDetector:
    """Detects hanging tasks by tracking how long each has received requests without answering any."""

    def __init__(self) -> None:
        self._silences: dict[tuple[str, RouteKey, ServerKey], _Silence] = {}

    def hung_requests(self, samples: Sequence[Sample], now_s: float) -> Counter[tuple[RouteKey, int]]:
        """Returns how many requests are newly found to have gone to a task that hangs, by route and revision.

        `samples` must have the latest sample of every route and server. Each request is counted only once.
        """
        found: Counter[tuple[RouteKey, int]] = Counter()
        before, self._silences = self._silences, {}
        unconnected = {each.route for each in samples if _fails_to_connect(each)}
        for sample in samples:
            if sample.server is None or sample.route in unconnected or not _REACTIONS.isdisjoint(sample.increase):
                continue
            key = (sample.backend, sample.route, sample.server)
            if key not in before and "stot" not in sample.increase:
                continue
            silence = self._silences[key] = before.get(key, _Silence(now_s))
            silence.requests += sample.increase.get("stot", 0)
            silence.is_abandoned |= "cli_abrt" in sample.increase
            limit_ms = _limit_ms(sample.server, silence)
            # Only new activity counts as evidence: the passing of time alone must not turn a few long uploads into
            # errors.
            is_asked = bool(sample.increase)
            if is_asked and silence.requests >= _FEWEST_REQUESTS and now_s - silence.since_s >= limit_ms / 1000:
                found[sample.route, sample.server.spec_version] += silence.requests - silence.counted
                silence.counted = silence.requests
        return found


def _limit_ms(server: ServerKey, silence: _Silence) -> float:
    """Returns how long a task may answer nothing before it counts as hanging.

    The limit is shorter once a client has given up. It is more generous for HTTP/2, because a gRPC stream need not
    begin its response before it has a message, and clients normally end a stream by cancelling it.
    """
    if server.is_h2c:
        return defaults.ROUTE_PATIENT_HANG_MS if silence.is_abandoned else math.inf
    return defaults.ROUTE_HANG_MS if silence.is_abandoned else defaults.ROUTE_PATIENT_HANG_MS


def _fails_to_connect(sample: Sample) -> bool:
    """Returns whether the sample of a whole route shows that clients gave up before HAProxy had reached any task.

    HAProxy counts a client's abort as 4xx once a task has the request, and as "other" before that.
    """
    return sample.server is None and "hrsp_other" in sample.increase and "hrsp_4xx" not in sample.increase

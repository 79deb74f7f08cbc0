"""Finds the requests to tasks that hang. The proxy waits an hour for a response, so it counts no errors for them."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from orch_agent.ingress.desired import RouteKey, ServerKey
from orch_agent.ingress.reports import COUNTERS, Sample
from orch_proto import defaults

#: These show that a task has answered, or that the trouble lies in connecting to it.
_REACTIONS: Final = frozenset(COUNTERS) - {"stot", "cli_abrt"}
_FEWEST_REQUESTS: Final = 3


@dataclass(slots=True)
class _Silence:
    """The requests that a task has got since its last answer."""

    since_s: float
    requests: int = 0
    counted: int = 0
    #: Whether a client has given up. While all wait, they may expect a slow answer, as in long polling.
    is_abandoned: bool = False


class HangDetector:
    """Remembers the tasks that owe an answer."""

    def __init__(self) -> None:
        self._silences: dict[tuple[RouteKey, ServerKey], _Silence] = {}

    def unanswered(self, samples: Sequence[Sample], now_s: float) -> Counter[tuple[RouteKey, int]]:
        """Takes a sample of every server, and returns the newly unanswered requests by route and revision."""
        found: Counter[tuple[RouteKey, int]] = Counter()
        before, self._silences = self._silences, {}
        unconnected = {each.route for each in samples if _fails_to_connect(each)}
        for sample in samples:
            if sample.server is None or sample.route in unconnected or not _REACTIONS.isdisjoint(sample.increase):
                continue
            key = (sample.route, sample.server)
            if key not in before and "stot" not in sample.increase:
                continue
            silence = self._silences[key] = before.get(key, _Silence(now_s))
            silence.requests += sample.increase.get("stot", 0)
            silence.is_abandoned |= "cli_abrt" in sample.increase
            limit_ms = _limit_ms(sample.server, silence)
            is_asked = bool(sample.increase)  # time alone must not turn a few long uploads into errors
            if is_asked and silence.requests >= _FEWEST_REQUESTS and now_s - silence.since_s >= limit_ms / 1000:
                found[sample.route, sample.server.spec_version] += silence.requests - silence.counted
                silence.counted = silence.requests
        return found


def _limit_ms(server: ServerKey, silence: _Silence) -> float:
    """A gRPC stream need not begin its response before it has a message, and clients end it by giving up."""
    if server.is_h2c:
        return defaults.ROUTE_PATIENT_HANG_MS if silence.is_abandoned else math.inf
    return defaults.ROUTE_HANG_MS if silence.is_abandoned else defaults.ROUTE_PATIENT_HANG_MS


def _fails_to_connect(sample: Sample) -> bool:
    """A client that leaves counts as 4xx for the route if a task has its request. Before that, it has no status."""
    return sample.server is None and "hrsp_other" in sample.increase and "hrsp_4xx" not in sample.increase

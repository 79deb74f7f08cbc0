"""Counts dropped requests, which a task has closed without a response, as errors. HAProxy itself does not.

If this happens on a reused connection, HAProxy records no status and leaves it to the client to retry. HAProxy 2.6
treats every HTTP/2 request as if its connection were reused. Without this correction, a task that crashed on each
request would look healthy.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from orch_agent.ingress.reports import STATUSES, Sample

#: The name of the counter of dropped requests, which the agent adds to the sample of a whole route.
DROPPED: Final = "dropped"
#: HAProxy's counters for the attempts at a server that end without a status: retries, redispatches, connection errors,
#: response errors and client aborts.
_FAILURES: Final = ("wretr", "wredis", "econ", "eresp", "cli_abrt")


def count_dropped(counters: Mapping[str, int], in_flight: int) -> int:
    """Returns how many of a route's requests have ended without any HTTP status, according to HAProxy's counters.

    Requests that the client aborted are not included, because HAProxy records a status for them.
    """
    return counters.get("stot", 0) - in_flight - sum(counters.get(name, 0) for name in STATUSES)


def with_dropped_as_errors(samples: Sequence[Sample]) -> list[Sample]:
    """Returns one route's samples with its dropped requests counted as errors, as if they had got 502.

    `samples` has the sample of the whole route first, and then those of its servers. The errors are attributed to the
    servers that have the most requests without a known outcome.
    """
    if not samples or not (left := samples[0].increase.get(DROPPED, 0)):
        return list(samples)
    whole, *servers = samples
    corrected = [_increased(whole, hrsp_5xx=left)]
    for server in sorted(servers, key=_unexplained, reverse=True):
        share = min(left, _unexplained(server))
        left -= share
        corrected.append(_increased(server, eresp=share))
    return corrected


def _unexplained(server: Sample) -> int:
    ended = sum(server.increase.get(name, 0) for name in (*STATUSES, *_FAILURES))
    return max(0, server.increase.get("stot", 0) - server.in_flight - ended)


def _increased(sample: Sample, **counts: int) -> Sample:
    return replace(sample, increase=Counter(sample.increase) + Counter(counts))

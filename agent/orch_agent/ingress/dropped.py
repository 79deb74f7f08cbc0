"""Finds the requests that a task has closed without an answer, and that HAProxy does not count as errors.

On a reused connection, HAProxy leaves it to the client to repeat such a request, and gives it no status. HAProxy 2.6
takes every HTTP/2 request for one on a reused connection. So a task that crashed on each request would look healthy.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from orch_agent.ingress.reports import COUNTERS, Sample

#: The further counter of a route as a whole.
DROPPED: Final = "dropped"
_STATUSES: Final = tuple(name for name in COUNTERS if name.startswith("hrsp_"))
#: The other ways in which an attempt at a server ends.
_FAILURES: Final = ("wretr", "wredis", "econ", "eresp", "cli_abrt")


def count_dropped(counters: Mapping[str, int], in_flight: int) -> int:
    """Returns how many of a route's requests have ended without any status. A client that leaves gives them one."""
    return counters.get("stot", 0) - in_flight - sum(counters.get(name, 0) for name in _STATUSES)


def with_dropped_as_errors(samples: Sequence[Sample]) -> list[Sample]:
    """Takes the samples of a route and then of its servers, and counts the dropped requests as if they had got 502."""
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
    ended = sum(server.increase.get(name, 0) for name in (*_STATUSES, *_FAILURES))
    return max(0, server.increase.get("stot", 0) - server.in_flight - ended)


def _increased(sample: Sample, **counts: int) -> Sample:
    return replace(sample, increase=Counter(sample.increase) + Counter(counts))

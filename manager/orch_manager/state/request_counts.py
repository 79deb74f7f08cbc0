"""Counts how the HTTP requests to the tasks of one revision have ended."""

import math
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from orch_proto import defaults

_PERIOD_S: Final = 5
_PERIODS_KEPT: Final = defaults.ANALYSIS_BASELINE_MS // 1000 // _PERIOD_S


@dataclass(frozen=True, slots=True)
class Tally:
    """A number of HTTP requests, by outcome.

    A response with a 4xx status counts only in `requests`. It is no failure, but it does not show that a revision works
    either, because scanners get 404 from a broken site too.
    """

    requests: int = 0
    #: The responses with a status below 400.
    good: int = 0
    #: The responses with a 5xx status, the failed gRPC calls and the broken connections.
    errors: int = 0
    #: The requests that got no response.
    unanswered: int = 0

    @property
    def failed(self) -> int:
        """The number of requests that got an error or no response."""
        return self.errors + self.unanswered

    @property
    def error_share(self) -> float:
        """The fraction of the requests that got an error, from 0 to 1."""
        return self.errors / max(1, self.requests)

    @property
    def failed_share(self) -> float:
        """The fraction of the requests that got an error or no response, from 0 to 1."""
        return self.failed / max(1, self.requests)

    def __add__(self, other: Tally) -> Tally:
        return Tally(
            self.requests + other.requests,
            self.good + other.good,
            self.errors + other.errors,
            self.unanswered + other.unanswered,
        )

    def __sub__(self, other: Tally) -> Tally:
        return self + Tally(-other.requests, -other.good, -other.errors, -other.unanswered)


class Period(NamedTuple):
    """A few seconds in which a revision had requests."""

    #: The monotonic time at which the period began.
    began_s: float
    #: The requests that ended in it.
    tally: Tally
    #: The highest number of requests that waited for a response at the same time.
    waiting: int


@dataclass(frozen=True, slots=True)
class AnswerHistory:
    """The requests to one revision: all that have ended, the recent ones by period, and those that are still open."""

    total: Tally = field(default_factory=Tally)
    #: The last periods with requests, oldest first. Idle time does not push them out.
    periods: tuple[Period, ...] = ()
    #: How many requests are waiting for a response now, and how many of them have waited for `ANALYSIS_OVERDUE_MS`.
    waiting: int = 0
    overdue: int = 0

    @property
    def last_period_s(self) -> float:
        """The monotonic time at which the latest period with requests began, or -inf if there is none."""
        return self.periods[-1].began_s if self.periods else -math.inf

    @property
    def long_polls(self) -> int:
        """Estimates how many requests the revision keeps waiting on purpose, such as long polls.

        A busy revision has waiting requests at any moment too, but it answers many more. Such periods are left out.
        """
        return max((each.waiting for each in self.periods if each.tally.requests <= 2 * each.waiting), default=0)

    def with_report(self, ended: Tally, now_s: float) -> AnswerHistory:
        """Returns a new history that includes the requests which have ended according to a node's report."""
        periods = list(self.periods)
        # A long poll may stay open for hours, so the reports in which no request ends share one period.
        stays_idle = bool(periods) and not periods[-1].tally.requests and not ended.requests
        if now_s >= self.last_period_s + _PERIOD_S and not stays_idle:
            periods.append(Period(now_s, Tally(), 0))
        last = periods[-1]
        periods[-1] = Period(last.began_s, last.tally + ended, max(last.waiting, self.waiting))
        return AnswerHistory(self.total + ended, tuple(periods[-_PERIODS_KEPT:]), self.waiting, self.overdue)

    def since(self, time_s: float) -> Tally:
        """Returns the requests that ended in the periods which began at or after a monotonic time."""
        return sum((each.tally for each in self.periods if each.began_s >= time_s), Tally())

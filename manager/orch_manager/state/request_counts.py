"""Counts the HTTP requests that the tasks of one revision have received, and how many of them failed."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Final

from orch_proto import defaults

_PERIOD_S: Final = 5
_PERIODS_KEPT: Final = defaults.ANALYSIS_BASELINE_MS // 1000 // _PERIOD_S


@dataclass(frozen=True, slots=True)
class Answers:
    """A count of HTTP requests, and of the errors among them."""

    requests: int = 0
    errors: int = 0

    @property
    def error_share(self) -> float:
        """The fraction of the requests that failed, from 0 to 1."""
        return self.errors / max(1, self.requests)

    def since(self, earlier: Answers) -> Answers:
        """Returns the requests and errors that were added since an `earlier` value of this running total."""
        errors = self.errors - earlier.errors
        # A request is counted when it begins and its error when it ends, so an interval can have more errors than
        # requests.
        return Answers(max(self.requests - earlier.requests, errors), errors)


@dataclass(frozen=True, slots=True)
class AnswerHistory:
    """A revision's running total of requests and errors, with checkpoints of its recent values.

    Only periods with requests are recorded, so idle time does not push older checkpoints out.
    """

    total: Answers = field(default_factory=Answers)
    #: The last periods with requests, oldest first: the monotonic time at which each began, and the total before it.
    periods: tuple[tuple[float, Answers], ...] = ()

    @property
    def last_period_s(self) -> float:
        """The monotonic time at which the latest period with requests began, or -inf if there is none."""
        return self.periods[-1][0] if self.periods else -math.inf

    def with_report(self, requests: int, errors: int, now_s: float) -> AnswerHistory:
        """Returns a new history that includes the requests and errors which a node has just reported."""
        periods = self.periods
        if now_s >= self.last_period_s + _PERIOD_S:
            periods = (*periods, (now_s, self.total))[-_PERIODS_KEPT:]
        return AnswerHistory(Answers(self.total.requests + requests, self.total.errors + errors), periods)

    def since(self, time_s: float) -> Answers:
        """Returns the requests and errors in the recorded periods that began at or after a monotonic time."""
        totals = (total for began_s, total in self.periods if began_s >= time_s)
        return self.total.since(next(totals, self.total))

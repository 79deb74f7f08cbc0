"""How many requests the tasks of one revision have got, and how many they have failed."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Final

from orch_proto import defaults

_PERIOD_S: Final = 5
_PERIODS_KEPT: Final = defaults.ANALYSIS_BASELINE_MS // 1000 // _PERIOD_S


@dataclass(frozen=True, slots=True)
class Answers:
    """A number of requests, and the errors among them."""

    requests: int = 0
    errors: int = 0

    @property
    def error_share(self) -> float:
        """From 0 to 1."""
        return self.errors / max(1, self.requests)

    def since(self, earlier: Answers) -> Answers:
        """Returns the increase over an earlier total."""
        errors = self.errors - earlier.errors
        # A request counts when it begins, and its error when it ends.
        return Answers(max(self.requests - earlier.requests, errors), errors)


@dataclass(frozen=True, slots=True)
class AnswerHistory:
    """A total with its recent past. Time without requests pushes nothing out."""

    total: Answers = field(default_factory=Answers)
    #: The last periods with requests, oldest first: the monotonic time at which each began, and the total before it.
    periods: tuple[tuple[float, Answers], ...] = ()

    @property
    def last_period_s(self) -> float:
        """When the last period with requests began."""
        return self.periods[-1][0] if self.periods else -math.inf

    def with_report(self, requests: int, errors: int, now_s: float) -> AnswerHistory:
        """Returns the history with a node's counts added."""
        periods = self.periods
        if now_s >= self.last_period_s + _PERIOD_S:
            periods = (*periods, (now_s, self.total))[-_PERIODS_KEPT:]
        return AnswerHistory(Answers(self.total.requests + requests, self.total.errors + errors), periods)

    def since(self, time_s: float) -> Answers:
        """Returns the answers of the known periods that began at a monotonic time or later."""
        totals = (total for began_s, total in self.periods if began_s >= time_s)
        return self.total.since(next(totals, self.total))

"""Decides when errors mark a route as failing, and when the route has recovered. No I/O."""

import math
from copy import copy
from dataclasses import dataclass, field
from typing import Final

from orch_manager.control_loops.route_health.inquiry import Inquiry
from orch_manager.state.route_results import Results, combined
from orch_model.status.alarm import Alarm
from orch_proto import defaults
from orch_proto.objects_pb2 import FailingRoute
from orch_proto.types_pb2 import TASK_FINDING_THROTTLED, Route

_DURATION_S: Final = defaults.ROUTE_FAILING_MS / 1000
#: The error figures come from a window of the last few reporting periods. The window grows for a quiet route, until it
#: contains enough errors.
_FEWEST_PERIODS, _MOST_PERIODS, _ENOUGH_ERRORS = 4, 60, 20
#: Recovery takes this many periods in a row without too many errors. A single such period may merely lack the report of
#: a node.
_CALM_PERIODS: Final = 3
#: Recovery also needs enough successes that the old error rate would have caused this many errors.
_MISSING_ERRORS: Final = 3
#: Errors may be reported this many periods after a repair.
_LATE_PERIODS: Final = 2
#: The stored error percentage is rounded to a multiple of `_PERCENT_STEP`, and is replaced when it is off by
#: `_MARKED_CHANGE`.
_PERCENT_STEP, _MARKED_CHANGE = 5, 20


@dataclass(slots=True)
class Incident:
    """Tracks the errors of one route, from the first bad reporting period until the route has recovered.

    Most incidents end without the route being marked as failing.
    """

    route: Route
    since_unix_ms: int
    #: The monotonic time of the last period with too many errors.
    last_bad_s: float
    failure: FailingRoute | None = None
    inquiry: Inquiry = field(default_factory=Inquiry)
    _alarm: Alarm = field(default_factory=Alarm)
    _decided_s: float = -math.inf
    #: The results of the last periods that had requests, oldest first.
    _periods: list[Results] = field(default_factory=list)
    #: The sum of `_periods`, as of the last period with too many errors.
    _recent: Results = field(default_factory=Results)
    #: The number of periods, and of successful requests, since the last period with too many errors.
    _calm_periods: int = 0
    _successes: int = 0
    _periods_since_repair: float = math.inf

    def record(self, results: Results, now_s: float) -> None:
        """Adds one reporting period's request results, and marks the route as failing if its errors persist.

        It must also be called for a period without requests.
        """
        self._periods_since_repair += 1
        if results.errors or results.successes:
            self._keep(results)
        if not is_bad(results, is_raised=self.failure is not None):
            self._calm_periods += 1
            self._successes += results.successes
            return
        self.last_bad_s = now_s
        self._calm_periods = self._successes = 0
        self._recent = combined(self._periods)
        # Only a period with errors of its own feeds the alarm, so that a short burst does not seem to last by staying
        # in the sum. Unanswered requests raise the alarm at once, because the node has already waited before it counts
        # them.
        duration_s = 0 if _main_cause(self._recent) == FailingRoute.CAUSE_NO_ANSWER else _DURATION_S
        self._alarm = self._alarm.after(now_s, is_bad=True, duration_s=duration_s)
        is_due = self._alarm.is_raised and now_s - self._decided_s >= _DURATION_S
        is_proven = self._recent.errors >= defaults.ROUTE_FAILING_ERRORS and is_bad(self._recent)
        if is_due and is_proven and self._is_news():
            self.failure = self._new_failure()
            self._decided_s = now_s

    def collect_findings(self, now_s: float) -> None:
        """Collects the results of probing the route's tasks, and copies the diagnosis into `failure`."""
        # After an election, the stored finding is kept until there are errors to compare the probes' results with.
        if self.failure is None or not self._recent.errors:
            return
        self.inquiry.collect(self.failure, _cut_off_nodes(self._recent), self.last_bad_s, now_s)
        # Copy the failure, because it may be part of a stored service, which must not be modified.
        self.failure = copy(self.failure)
        self.failure.finding, self.failure.finding_node_id = self.inquiry.conclusion

    @property
    def reporting_node_ids(self) -> set[str]:
        """The IDs of the ingress nodes whose proxies have reported the route's recent errors."""
        return {node_id for node_id, errors in self._recent.errors_by_node.items() if errors}

    def note_repair(self) -> None:
        """Records that something may have fixed the route, such as a new task of its service.

        The failure can then end as soon as the errors stop, without waiting for successful requests.
        """
        if self.failure is not None and not self._outlasts_tasks():
            self._periods_since_repair = 0

    def is_over(self, now_s: float) -> bool:
        """Returns whether the incident can be closed, because the route has recovered or has long had no errors."""
        if self._recent.errors and not is_bad(self._recent, is_raised=True):
            return True  # stray errors among many successes
        if self._calm_periods < _CALM_PERIODS:
            return False
        percent = self.failure.error_percent if self.failure else self._recent.error_percent
        has_recovered = not percent or self._successes * percent / 100 >= _MISSING_ERRORS
        is_repaired = self._periods_since_repair <= self._calm_periods + _LATE_PERIODS
        return has_recovered or is_repaired or now_s - self.last_bad_s >= defaults.ROUTE_SILENCE_MS / 1000

    def is_superseded(self, serving_revisions: set[int], *, has_new_task: bool) -> bool:
        """Returns whether the tasks that caused the route's errors have been replaced.

        If so, the incident can be closed without waiting for successful requests. `serving_revisions` has the
        `spec_version` of each task that serves now.
        """
        if not serving_revisions:
            return False
        if self.failure is not None and not self._recent.errors:  # The failure was recorded by an earlier leader.
            cause, revisions = self.failure.cause, set(self.failure.spec_versions)
        else:
            cause, revisions = _main_cause(self._recent), self._recent.failing_revisions
        if cause == FailingRoute.CAUSE_NO_TASK:
            return has_new_task and not self._outlasts_tasks()
        return bool(revisions) and revisions.isdisjoint(serving_revisions)

    def _outlasts_tasks(self) -> bool:
        """Returns whether the route's errors would continue with a new task, because its tasks are throttled.

        The replacement of a throttled task has the same resource limit.
        """
        return self.inquiry.conclusion.finding == TASK_FINDING_THROTTLED

    def _keep(self, results: Results) -> None:
        periods = self._periods = [*self._periods, results][-_MOST_PERIODS:]
        while len(periods) > _FEWEST_PERIODS and sum(each.errors for each in periods[1:]) >= _ENOUGH_ERRORS:
            del periods[0]

    def _is_news(self) -> bool:
        failure, recent = self.failure, self._recent
        if failure is None or abs(recent.error_percent - failure.error_percent) >= _MARKED_CHANGE:
            return True
        has_other_cause = recent.errors_by_cause[failure.cause] < recent.errors / 4
        has_spread = bool(failure.node_id) and recent.errors_by_node[failure.node_id] < recent.errors * 0.75
        has_become_critical = failure.error_percent < defaults.ROUTE_CRITICAL_PERCENT <= recent.error_percent
        return has_other_cause or has_spread or has_become_critical

    def _new_failure(self) -> FailingRoute:
        recent = self._recent
        return FailingRoute(
            host=self.route.host,
            path=self.route.path,
            port=self.route.port,
            protocol=self.route.protocol,
            cause=_main_cause(recent),
            error_percent=round(recent.error_percent / _PERCENT_STEP) * _PERCENT_STEP,
            since_unix_ms=self.since_unix_ms,
            node_id=_only_failing_node(recent),
            spec_versions=sorted(recent.failing_revisions),
        )


def is_bad(results: Results, *, is_raised: bool = False) -> bool:
    """Returns whether too many of the requests in `results` have failed.

    The threshold is halved if the route is already marked as failing (`is_raised`). Queued requests without any success
    also count as bad, because they fail only after a long wait.
    """
    limit = defaults.ROUTE_FAILING_PERCENT / 2 if is_raised else defaults.ROUTE_FAILING_PERCENT
    return results.error_percent >= limit or (results.has_queued_requests and not results.successes)


def _main_cause(results: Results) -> FailingRoute.Cause.ValueType:
    return results.errors_by_cause.most_common(1)[0][0] if results.errors else FailingRoute.CAUSE_NO_TASK


def _only_failing_node(results: Results) -> str:
    """Returns the ID of the one ingress node that has nearly all of a route's errors, or "".

    A node is named only if the other nodes have served enough requests to show that they are not affected.
    """
    node_id, errors = results.errors_by_node.most_common(1)[0]
    successes = results.successes_by_node[node_id]
    expected_elsewhere = (results.successes - successes) * errors / (errors + successes)
    is_alone = errors > successes and errors >= 0.95 * results.errors
    return node_id if is_alone and expected_elsewhere >= defaults.ROUTE_FAILING_ERRORS else ""


def _cut_off_nodes(results: Results) -> set[str]:
    """Returns the IDs of the ingress nodes whose proxies cannot connect to any of a route's tasks."""
    return {
        node_id
        for node_id, count in results.unconnected_by_node.items()
        if count > 0.9 * results.errors_by_node[node_id] and not results.successes_by_node[node_id]
    }

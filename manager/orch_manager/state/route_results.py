"""Collects the outcomes of requests to failing routes, by node and by cause, for the route health checker.

Nothing is kept for a service whose routes have no trouble, unless the checker is watching it.
"""

import threading
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field

from orch_proto import defaults
from orch_proto.dispatcher_pb2 import RouteCounts
from orch_proto.objects_pb2 import FailingRoute

#: A host and a path.
type HostAndPath = tuple[str, str]


@dataclass(slots=True)
class Results:
    """The successes and errors of one route's requests in some period.

    Redirects that the proxy answers itself are left out, because they say nothing about the service's health.
    """

    successes_by_node: Counter[str] = field(default_factory=Counter)
    errors_by_node: Counter[str] = field(default_factory=Counter)
    #: The number of requests for which no task accepted a connection, by ingress node.
    unconnected_by_node: Counter[str] = field(default_factory=Counter)
    errors_by_cause: Counter[FailingRoute.Cause.ValueType] = field(default_factory=Counter)
    #: The `spec_version` of the revisions with errors. Only the highest and the lowest are kept, which is enough to
    #: tell the new revision from the stable one.
    failing_revisions: set[int] = field(default_factory=set)
    #: Whether requests were waiting for a task.
    has_queued_requests: bool = False

    @property
    def errors(self) -> int:
        """The number of the route's requests that failed, for any cause."""
        return self.errors_by_cause.total()

    @property
    def successes(self) -> int:
        """The number of the route's requests that a task answered with a status below 500."""
        return self.successes_by_node.total()

    @property
    def error_percent(self) -> float:
        """The percentage of the route's requests that failed, from 0 to 100."""
        return 100 * self.errors / max(1, self.errors + self.successes)


def combined(periods: Iterable[Results]) -> Results:
    """Returns the sum of a route's request results over several periods."""
    total = Results()
    for each in periods:
        _add(total, each)
    return total


def _add(total: Results, more: Results) -> None:
    total.successes_by_node.update(more.successes_by_node)
    total.errors_by_node.update(more.errors_by_node)
    total.unconnected_by_node.update(more.unconnected_by_node)
    total.errors_by_cause.update(more.errors_by_cause)
    total.has_queued_requests |= more.has_queued_requests
    if revisions := total.failing_revisions | more.failing_revisions:
        total.failing_revisions = {min(revisions), max(revisions)}


class ResultTable:
    """A thread-safe buffer of the request results of failing routes, until `RouteHealthChecker` takes them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_service: dict[str, dict[HostAndPath, Results]] = {}
        #: The IDs of the services whose results are collected even when they have no errors.
        self.watched: Collection[str] = ()

    @property
    def is_empty(self) -> bool:
        """Whether no route results are waiting for `take`."""
        return not self._by_service

    def record(self, node_id: str, counts: Sequence[RouteCounts]) -> None:
        """Adds an ingress node's request counts for the routes that have trouble or whose service is watched.

        The caller must have dropped the counts of routes that do not exist.
        """
        by_route: dict[tuple[str, HostAndPath], list[RouteCounts]] = {}
        for each in counts:
            by_route.setdefault((each.service_id, (each.host, each.path)), []).append(each)
        is_truncated = len(counts) >= defaults.TRAFFIC_REPORT_ITEMS
        with self._lock:
            for (service_id, route), rows in by_route.items():
                has_trouble = any(each.errors or each.connection_errors or each.hung for each in rows)
                if (
                    has_trouble
                    or _has_queued_requests(rows)
                    or service_id in self.watched
                    or service_id in self._by_service
                ):
                    total = self._by_service.setdefault(service_id, {}).setdefault(route, Results())
                    _add(total, _results(node_id, rows, is_truncated=is_truncated))

    def take(self) -> dict[str, dict[HostAndPath, Results]]:
        """Returns and clears the results that were collected since the last call, by service ID and route."""
        with self._lock:
            taken, self._by_service = self._by_service, {}
        return taken


def _has_queued_requests(rows: Sequence[RouteCounts]) -> bool:
    return all(each.in_flight and not each.spec_version for each in rows)


def _results(node_id: str, rows: Sequence[RouteCounts], *, is_truncated: bool) -> Results:
    results = Results(has_queued_requests=_has_queued_requests(rows) and not is_truncated)
    causes = results.errors_by_cause
    of_tasks = [each for each in rows if each.spec_version]
    # The truncated report had room only for the route's total, not for its counts by revision.
    if is_truncated and not of_tasks:
        of_tasks = [RouteCounts(successes=max(0, each.requests - each.errors), errors=each.errors) for each in rows]
    for each in of_tasks:
        results.successes_by_node[node_id] += each.successes
        causes[FailingRoute.CAUSE_ERROR_STATUS] += max(0, each.errors - each.connection_errors)
        causes[FailingRoute.CAUSE_CONNECTION] += each.connection_errors
        causes[FailingRoute.CAUSE_NO_ANSWER] += each.hung
        if each.spec_version and (each.errors or each.hung):
            results.failing_revisions.add(each.spec_version)
    of_route = [each for each in rows if not each.spec_version]
    causes[FailingRoute.CAUSE_CONNECTION] += sum(each.connection_errors for each in of_route)
    others = sum(each.errors for each in of_route) - sum(each.errors for each in of_tasks)
    causes[FailingRoute.CAUSE_CONNECTION if of_tasks else FailingRoute.CAUSE_NO_TASK] += max(0, others)
    broken = sum(each.broken_responses for each in of_tasks)
    results.unconnected_by_node[node_id] = max(0, causes[FailingRoute.CAUSE_CONNECTION] - broken)
    results.errors_by_node[node_id] = results.errors
    return results

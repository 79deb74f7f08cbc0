"""Aggregates the HTTP request counts that ingress nodes report. The figures exist only in the leader's memory."""

import math
from collections.abc import Callable, Iterable, Mapping
from copy import deepcopy
from dataclasses import replace
from functools import cache
from typing import Final, NamedTuple

from orch_manager.clock import Clock
from orch_manager.state.cpu_usage import CpuTable
from orch_manager.state.password_floods import PasswordFloods
from orch_manager.state.request_counts import AnswerHistory, Tally
from orch_manager.state.route_results import HostAndPath, ResultTable
from orch_manager.state.routes import is_ingress
from orch_manager.store.tables import StoreReader
from orch_model.ingress.access_rules import with_wildcard_served_hosts
from orch_model.ingress.routes_and_ports import claimed_routes
from orch_model.services.releases import compared_revisions, has_new_revision
from orch_proto import defaults
from orch_proto.control_pb2 import RouteTraffic, Traffic
from orch_proto.dispatcher_pb2 import Heartbeat, RouteCounts, TrafficReport
from orch_proto.objects_pb2 import Node, Service
from orch_proto.types_pb2 import WrongPasswords
from orch_support.units import MAX_INT64

_WINDOW_S: Final = defaults.TRAFFIC_RATE_WINDOW_MS / 1000
_REVISIONS_KEPT: Final = 4
_REPORTS_KEPT: Final = 32


class _Received(NamedTuple):
    #: When the report arrived, on the monotonic clock.
    at_s: float
    report: TrafficReport


class TrafficTable:
    """The leader's in-memory request counts and rates for each route, built from the ingress nodes' reports.

    Reports about routes that do not exist are ignored. The dispatcher writes the table, and the control loops read it
    from another thread.
    """

    def __init__(self, reader: StoreReader, clock: Clock) -> None:
        self._reader = reader
        self._clock = clock
        #: The running totals by service ID and route. The rates and `in_flight` are not set.
        self._totals: dict[str, dict[HostAndPath, RouteTraffic]] = {}
        #: Each node's recent reports, oldest first.
        self._reports: dict[str, list[_Received]] = {}
        self._last_request_s: dict[str, float] = {}
        #: The latest monotonic time at which reports may have been lost.
        self._gap_s = -math.inf
        #: The IDs of the services with `idle_after` that have had requests. They stay here until `IdleScaler` has seen
        #: them awake.
        self.requested: set[str] = set()
        #: The request histories by service ID and revision, summed over all of the service's routes.
        self._answers: dict[str, dict[int, AnswerHistory]] = {}
        #: The entries of each node's latest report that have waiting requests, by node ID and service ID.
        self._waiting: dict[str, dict[str, list[RouteCounts]]] = {}
        #: The IDs of the services in a rollout that have new request counts, until `ErrorRateAnalyzer` takes them.
        self.answered: set[str] = set()
        #: `has_news` says whether `requested` has grown. `on_news` is called when `requested`, `answered` or `results`
        #: has grown.
        self.has_news = False
        self.on_news: Callable[[], None] = lambda: None
        self.results = ResultTable()
        self.passwords = PasswordFloods(clock)
        self.cpu = CpuTable(reader, clock)
        #: The autoscaler's latest explanation of each service's replica count, by service ID. `Autoscaler` replaces
        #: this mapping.
        self.autoscaling: Mapping[str, str] = {}

    def clear(self) -> None:
        """Discards all request counts, reports and route results."""
        for table in (self._totals, self._reports, self._last_request_s, self.requested, self._answers, self.answered):
            table.clear()
        self._waiting.clear()
        self.results.take()
        self.passwords.clear()

    def drop_node(self, node_id: str) -> None:
        """Discards the traffic and CPU reports of a node whose session has ended.

        The time is noted as a gap in the data, because the node's last requests may not have been reported.
        """
        self.cpu.drop_node(node_id)
        self._waiting.pop(node_id, None)
        if self._reports.pop(node_id, None):
            self._gap_s = self._clock.monotonic_s()

    def service_changed(self, service_id: str, old: object, new: object) -> None:
        """Discards the traffic figures that a change to a service has made obsolete.

        These are the figures of its removed routes, its figures by revision if it has a new revision, or all of them if
        it was deleted.
        """
        totals = self._totals.pop(service_id, {})
        if not isinstance(new, Service):
            self._last_request_s.pop(service_id, None)
            self._answers.pop(service_id, None)
        elif totals:
            self._totals[service_id] = {route: totals[route] for route in totals.keys() & _routes_of(new)}
            if isinstance(old, Service) and old.spec_version != new.spec_version:
                self._forget_revisions(service_id)

    def _forget_revisions(self, service_id: str) -> None:
        totals = self._totals.get(service_id, {})
        self._totals[service_id] = {key: RouteTraffic(total=route.total) for key, route in totals.items()}

    def record_heartbeat(self, node_id: str, heartbeat: Heartbeat) -> None:
        """Records the traffic report and the CPU report in a node's heartbeat, if it has them."""
        if heartbeat.HasField("traffic"):
            self.record(node_id, heartbeat.traffic)
        if heartbeat.HasField("cpu"):
            self.cpu.record(node_id, heartbeat.cpu.cores)

    def record(self, node_id: str, report: TrafficReport) -> None:
        """Adds a node's traffic report to the request counts. Reports from other than ingress nodes are ignored."""
        if not is_ingress(self._reader, node_id):
            return
        self.passwords.record([each for each in report.wrong_passwords if self._is_protected(each)])
        routes_of = cache(lambda service_id: _routes_of(self._reader.get(Service, service_id)))
        counts = [each for each in report.counts if (each.host, each.path) in routes_of(each.service_id)]
        self.record_requests(node_id, {each.service_id for each in counts})
        for service_id, revision in {(each.service_id, each.spec_version) for each in counts}:
            if self._begins_comparison(service_id, revision):
                self._forget_revisions(service_id)
        for each in counts:
            self._add_to_totals(each)
        now_s = self._clock.monotonic_s()
        self._record_answers(node_id, counts, now_s)
        had_no_results = self.results.is_empty
        self.results.record(node_id, counts)
        if had_no_results and not self.results.is_empty:
            self.on_news()
        recent = [item for item in self._reports.get(node_id, ()) if item.at_s > now_s - _WINDOW_S]
        latest = _Received(now_s, TrafficReport(period_ms=report.period_ms, counts=counts))
        self._reports[node_id] = [*recent[-_REPORTS_KEPT:], latest]

    def _is_protected(self, reported: WrongPasswords) -> bool:
        service = self._reader.get(Service, reported.service_id)
        return service is not None and reported.host in service.protected_hosts

    def _begins_comparison(self, service_id: str, revision: int) -> bool:
        """Returns whether these are the first request counts for a service's latest revision.

        The counts of all revisions then restart, so that they cover the same period and can be compared.
        """
        service = self._reader.get(Service, service_id)
        if service is None or revision != service.spec_version:
            return False
        return not any(revision in route.revisions for route in self._totals.get(service_id, {}).values())

    def _add_to_totals(self, counts: RouteCounts) -> None:
        totals = self._totals.setdefault(counts.service_id, {})
        route = totals.setdefault((counts.host, counts.path), RouteTraffic())
        is_new_revision = counts.spec_version and counts.spec_version not in route.revisions
        if is_new_revision and len(route.revisions) >= _REVISIONS_KEPT:
            del route.revisions[min(route.revisions)]
            # Protobuf frees the deleted entry's memory only if the message is replaced by a copy.
            route = totals[counts.host, counts.path] = deepcopy(route)
        traffic = route.revisions[counts.spec_version] if counts.spec_version else route.total
        traffic.requests = min(traffic.requests + counts.requests, MAX_INT64)
        traffic.good = min(traffic.good + _ended(counts).good, MAX_INT64)
        traffic.errors = min(traffic.errors + counts.errors, MAX_INT64)

    def _record_answers(self, node_id: str, counts: Iterable[RouteCounts], now_s: float) -> None:
        """Adds a report's counts to the request histories of each service's new and stable revisions.

        Both histories are replaced in one step. Otherwise a reader could see a fault that affects both revisions in
        only one of them.
        """
        by_service: dict[str, list[RouteCounts]] = {}
        waiting: dict[str, list[RouteCounts]] = {}
        for each in counts:
            if each.spec_version and (each.waiting or _ended(each).requests):
                by_service.setdefault(each.service_id, []).append(each)
            if each.waiting:
                waiting.setdefault(each.service_id, []).append(each)
        self._waiting[node_id] = waiting
        for service_id, own in by_service.items():
            service = self._reader.get(Service, service_id)
            if service is None:
                continue
            histories = dict(zip(compared_revisions(service), self.answers(service), strict=True))
            for each in own:
                if history := histories.get(each.spec_version):
                    histories[each.spec_version] = history.with_report(_ended(each), now_s)
            self._answers[service_id] = histories
            if has_new_revision(service) or service.rollout.evaluation.old_service_id:
                self.answered.add(service_id)
                self.on_news()

    def answers(self, service: Service) -> tuple[AnswerHistory, AnswerHistory]:
        """Returns the request histories of a service's new and stable revisions, in that order."""
        histories = self._answers.get(service.id, {})
        rows = [each for by_service in list(self._waiting.values()) for each in by_service.get(service.id, ())]

        def history(revision: int) -> AnswerHistory:
            waiting = sum(each.waiting for each in rows if each.spec_version == revision)
            overdue = sum(each.overdue for each in rows if each.spec_version == revision)
            return replace(histories.get(revision, AnswerHistory()), waiting=waiting, overdue=overdue)

        new, stable = compared_revisions(service)
        return history(new), history(stable)

    def record_requests(self, node_id: str, service_ids: Iterable[str]) -> None:
        """Records that an ingress node has received requests for these services, which wakes those scaled to zero."""
        if is_ingress(self._reader, node_id):
            for service_id in service_ids:
                service = self._reader.get(Service, service_id)
                if service is not None and service.spec.idle_after_ms:
                    self._last_request_s[service_id] = self._clock.monotonic_s()
                    # Add it even if it is awake, because a write that makes it idle may be in progress.
                    self.requested.add(service_id)
                    self.has_news = True
        if self.has_news:
            self.on_news()

    def last_request_s(self, service_id: str) -> float:
        """Returns the latest monotonic time at which a service with `idle_after` may have had a request.

        A gap in the nodes' reports counts as a possible request.
        """
        return max(self._gap_s, self._last_request_s.get(service_id, self._gap_s))

    def reported_until_s(self, nodes: Iterable[Node]) -> float:
        """Returns the monotonic time up to which all these nodes have reported their traffic.

        The result is -inf if one of them has not reported yet, or if there are no nodes.
        """
        reports = (self._reports.get(node.id) for node in nodes)
        return min((each[-1].at_s if each else -math.inf for each in reports), default=-math.inf)

    def routes(self, services: Iterable[Service]) -> list[RouteTraffic]:
        """Returns the request totals and rates of each route of these services, sorted by host and path."""
        found: dict[tuple[str, str, str], RouteTraffic] = {}
        for service in services:
            for host, path in _routes_of(service):
                route = RouteTraffic(service_id=service.id, host=host, path=path, total=Traffic())
                route.MergeFrom(self._totals.get(service.id, {}).get((host, path), RouteTraffic()))
                found[host, path, service.id] = route
        for reports in list(self._reports.values()):
            _add_rates(found, [each.report for each in reports])
        return [found[key] for key in sorted(found)]


def _ended(counts: RouteCounts) -> Tally:
    """Returns the requests to a revision that have got a response, have failed or were abandoned in one report."""
    return Tally(
        requests=counts.successes + counts.errors + counts.abandoned,
        good=max(0, counts.successes - counts.client_errors),
        errors=counts.errors,
        unanswered=counts.abandoned,
    )


def _add_rates(routes: Mapping[tuple[str, str, str], RouteTraffic], reports: list[TrafficReport]) -> None:
    """Adds the request rates, error rates and in-flight requests in one node's reports to the routes' figures.

    `routes` is keyed by (host, path, service ID).
    """
    span_s = max(1.0, sum(report.period_ms for report in reports) / 1000)
    for report in reports:
        for each in report.counts:
            route = routes.get((each.host, each.path, each.service_id))
            if route is None or (each.spec_version and each.spec_version not in route.revisions):
                continue
            traffic = route.revisions[each.spec_version] if each.spec_version else route.total
            traffic.requests_per_second += each.requests / span_s
            traffic.errors_per_second += each.errors / span_s
            if report is reports[-1]:  # This is a gauge, so only its latest value counts.
                traffic.in_flight += each.in_flight


def _routes_of(service: Service | None) -> set[HostAndPath]:
    routes = () if service is None else with_wildcard_served_hosts(service, claimed_routes(service))
    return {(route.host, route.path) for route in routes if not route.redirect}

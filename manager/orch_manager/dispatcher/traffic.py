"""Adds up the requests that ingress nodes report. The figures are only in the leader's memory."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from functools import cache
from typing import Final

from orch_manager.clock import Clock
from orch_manager.store.tables import StoreReader
from orch_proto import defaults
from orch_proto.control_pb2 import RouteTraffic, Traffic
from orch_proto.dispatcher_pb2 import TrafficReport
from orch_proto.objects_pb2 import Service

_WINDOW_S: Final = defaults.TRAFFIC_RATE_WINDOW_MS / 1000
_VERSIONS_KEPT: Final = 4
_REPORTS_KEPT: Final = 32
#: A host and a path.
_Route = tuple[str, str]


class TrafficTable:
    """The requests of each route. It keeps nothing about routes that do not exist, whatever a node reports."""

    def __init__(self, reader: StoreReader, clock: Clock) -> None:
        self._reader = reader
        self._clock = clock
        #: By service ID. Only `requests` and `errors` are set.
        self._totals: dict[str, dict[_Route, RouteTraffic]] = {}
        #: Each node's recent reports, oldest first, with the monotonic time at which they arrived.
        self._reports: dict[str, deque[tuple[float, TrafficReport]]] = {}

    def clear(self) -> None:
        """Forgets everything."""
        self._totals.clear()
        self._reports.clear()

    def drop_node(self, node_id: str) -> None:
        """Leaves a node that has detached out of the rates."""
        self._reports.pop(node_id, None)

    def service_changed(self, service_id: str, old: Service | None, new: Service | None) -> None:
        """Forgets the routes that a service no longer has, and the past of a version that is deployed again."""
        totals, routes = self._totals.pop(service_id, {}), _routes_of(new)
        if new is not None and totals:
            self._totals[service_id] = {route: total for route, total in totals.items() if route in routes}
            for total in totals.values() if old is not None and old.spec_version < new.spec_version else ():
                total.versions.pop(new.spec_version, None)

    def record(self, node_id: str, report: TrafficReport) -> set[str]:
        """Adds a node's report, and returns the IDs of the services that had requests."""
        routes_of = cache(lambda service_id: _routes_of(self._reader.get(Service, service_id)))
        counts = [each for each in report.counts if (each.host, each.path) in routes_of(each.service_id)]
        for each in counts:
            route = self._totals.setdefault(each.service_id, {}).setdefault((each.host, each.path), RouteTraffic())
            if each.spec_version and each.spec_version not in route.versions and len(route.versions) >= _VERSIONS_KEPT:
                del route.versions[min(route.versions)]
            for traffic in _parts(route, each.spec_version):
                traffic.requests = (traffic.requests + each.requests) % 2**63
                traffic.errors = (traffic.errors + each.errors) % 2**63
        reports, now_s = self._reports.setdefault(node_id, deque(maxlen=_REPORTS_KEPT)), self._clock.monotonic_s()
        reports.append((now_s, TrafficReport(period_ms=report.period_ms, counts=counts)))
        while reports[0][0] <= now_s - _WINDOW_S:
            reports.popleft()
        return {each.service_id for each in counts}

    def routes(self, services: Iterable[Service]) -> list[RouteTraffic]:
        """Returns the figures of the services' routes, by host and path."""
        found: dict[tuple[str, str, str], RouteTraffic] = {}
        for service in services:
            for host, path in _routes_of(service):
                route = RouteTraffic(service_id=service.id, host=host, path=path, total=Traffic())
                route.MergeFrom(self._totals.get(service.id, {}).get((host, path), RouteTraffic()))
                found[host, path, service.id] = route
        for reports in self._reports.values():
            span_s = max(1.0, sum(report.period_ms for _, report in reports) / 1000)
            for position, (_, report) in enumerate(reports, 1):
                for each in report.counts:
                    known = found.get((each.host, each.path, each.service_id))
                    for traffic in () if known is None else _parts(known, each.spec_version):
                        traffic.requests_per_second += each.requests / span_s
                        traffic.errors_per_second += each.errors / span_s
                        traffic.in_flight += each.in_flight if position == len(reports) else 0
        return [found[key] for key in sorted(found)]


def _routes_of(service: Service | None) -> set[_Route]:
    routes = () if service is None else service.spec.endpoint.routes
    return {(route.host, route.path) for route in routes if not route.redirect}


def _parts(route: RouteTraffic, version: int) -> list[Traffic]:
    """Returns the figures that a version's requests add to."""
    return [route.total, route.versions[version]] if version else [route.total]

"""Counts the requests of each route and revision, for Prometheus, the leader and the usage history.

HAProxy deletes a server's counters with the server, and cannot reset a backend's counters. So the agent keeps its own
totals, to which it adds the increases of HAProxy's counters.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate, islice
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from orch_agent.assignments import AssignedObjects
from orch_agent.ingress.desired import RouteKey, ServerKey
from orch_agent.ingress.hanging import HangDetector
from orch_agent.ingress.reports import FAILED_CALLS, TIME_COUNTERS, WRONG_PASSWORDS, Sample
from orch_agent.ingress.service import Ingress
from orch_agent.ingress.unanswered import WaitingRequests
from orch_model.usage import RESPONSE_BOUNDS_MS
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import RequestsQueued, RouteCounts, TrafficReport
from orch_support.units import MAX_UINT32

_CODES: Final = ("1xx", "2xx", "3xx", "4xx", "5xx", "other")
_LABELS: Final = ("stack", "service", "host", "path")
#: The label that has the revision. Users' dashboards query this label and the metrics `orch_route_version_*`, so both
#: keep their names.
_REVISION_LABEL: Final = "version"
_BUCKET_LABELS: Final = tuple(str(bound_ms / 1000).replace("inf", "+Inf") for bound_ms in RESPONSE_BOUNDS_MS)
#: How long a busy HAProxy may delay a sample of the usage history. Late counts go into the next sample.
_HISTORY_WAIT_S: Final = 0.5


@dataclass(slots=True)
class _Series:
    """The request totals of a whole route, or of the part of its traffic that went to the tasks of one revision."""

    #: The accumulated increases of HAProxy's counters, by counter name.
    sums: Counter[str] = field(default_factory=Counter)
    requests: int = 0
    errors: int = 0
    in_flight: int = 0
    #: For a revision: the open requests that have no response yet, and how many of them are overdue.
    waiting: int = 0
    overdue: int = 0
    #: How many of the requests and errors the leader has been told about.
    reported_requests: int = 0
    reported_errors: int = 0
    #: The outcomes of the requests since the last report, keyed by the field names of `RouteCounts`.
    results: Counter[str] = field(default_factory=Counter)
    #: The totals that `take_counts` has already returned.
    taken: Counter[str] = field(default_factory=Counter)
    sampled_at_s: float = 0.0


class TrafficCounter:
    """Accumulates the proxy's request counts on this node since the agent started, per route and revision.

    Args:
        ingress: provides HAProxy's counters.
        assigned: returns the node's assignments.
    """

    def __init__(self, ingress: Ingress, assigned: Callable[[], AssignedObjects]) -> None:
        self._ingress = ingress
        self._assigned = assigned
        #: The totals by route and revision. Revision 0 stands for the route as a whole.
        self._series: dict[tuple[RouteKey, int], _Series] = {}
        self._reported_at_s = time.monotonic()
        self._hangs = HangDetector()
        self._waiting: dict[tuple[str, RouteKey, ServerKey], WaitingRequests] = {}
        self._has_sampled = False
        #: The wrong passwords since the last report, by service ID and host.
        self._wrong_passwords: Counter[tuple[str, str]] = Counter()
        self._queued: set[str] = set()
        self._has_queued = asyncio.Event()
        ingress.observers.on_final = self._add_final
        ingress.observers.on_wake = self._note_queued

    async def next_queued(self) -> RequestsQueued:
        """Waits until requests are queued for services that scale to zero, and returns a message with their IDs.

        The message tells the leader to wake those services.
        """
        await self._has_queued.wait()
        self._has_queued.clear()
        queued, self._queued = self._queued, set()
        return RequestsQueued(service_ids=islice(queued, defaults.TRAFFIC_REPORT_ITEMS))

    async def report(self) -> TrafficReport | None:
        """Returns a report for the leader with the requests and errors per route and revision since the last report.

        Returns None if the node has no routes, or while HAProxy does not answer and no problem has been diagnosed.
        """
        await self._read()
        # A node that cannot run HAProxy knows that it has had no requests.
        knows_counts = self._ingress.is_serving or self._ingress.problem
        if not self._ingress.has_routes or not knows_counts:
            return None
        now_s = time.monotonic()
        report = TrafficReport(period_ms=round((now_s - self._reported_at_s) * 1000))
        self._reported_at_s = now_s
        # Whole routes come first in case the report is cut off, because their counts keep services from scaling to
        # zero.
        for (route, revision), series in sorted(self._series.items(), key=lambda item: item[0][1]):
            requests = series.requests - series.reported_requests
            errors = series.errors - series.reported_errors
            has_traffic = requests or errors or series.in_flight or series.results.total()
            if has_traffic and len(report.counts) < defaults.TRAFFIC_REPORT_ITEMS:
                counts = RouteCounts(**route._asdict(), spec_version=revision, in_flight=series.in_flight)
                counts.requests = min(requests, MAX_UINT32)
                counts.errors = min(errors, MAX_UINT32)
                counts.successes = min(series.results["successes"], MAX_UINT32)
                counts.client_errors = min(series.results["client_errors"], MAX_UINT32)
                counts.connection_errors = min(series.results["connection_errors"], MAX_UINT32)
                counts.hung = min(series.results["hung"], MAX_UINT32)
                counts.abandoned = min(series.results["abandoned"], MAX_UINT32)
                counts.waiting = series.waiting
                counts.overdue = series.overdue
                counts.broken_responses = min(series.results["broken_responses"], MAX_UINT32)
                series.results.clear()
                report.counts.append(counts)
                series.reported_requests = series.requests
                series.reported_errors = series.errors
        for (service_id, host), count in self._wrong_passwords.most_common(defaults.TRAFFIC_REPORT_ITEMS):
            report.wrong_passwords.add(service_id=service_id, host=host, requests=min(count, MAX_UINT32))
        self._wrong_passwords.clear()
        return report

    async def take_counts(self) -> dict[str, list[int]]:
        """Returns the request counts of each service since the last call, by service ID, for the usage history.

        Each list has the number of requests, the number of errors, and then the number of responses in each bucket of
        the response time histogram. Redirects are not counted.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(_HISTORY_WAIT_S):
                await self._read()
        services = self._assigned().services
        found: dict[str, Counter[str]] = {}
        for service_id in {route.service_id for route, _ in self._series} & services.keys():
            found[service_id] = Counter()
            for route in services[service_id].routes:
                series = self._series.get((RouteKey(service_id, route.host, route.path), 0))
                if series is not None and not route.redirect:
                    totals = Counter(series.sums)
                    totals.update(requests=series.requests, errors=series.errors)
                    found[service_id] += totals - series.taken
                    series.taken = totals
        return {key: [counts[name] for name in ("requests", "errors", *TIME_COUNTERS)] for key, counts in found.items()}

    async def metrics(self) -> Iterator[Metric]:
        """Reads HAProxy's counters, and returns the Prometheus metrics of all routes.

        The result may be iterated in another thread.
        """
        await self._read()
        services = self._assigned().services
        return _families(
            [
                ((service.stack_name, service.name, route.host, route.path or "/"), revision, series)
                for (route, revision), series in self._series.items()
                if (service := services.get(route.service_id)) is not None
            ]
        )

    def _note_queued(self, service_id: str) -> None:
        service = self._assigned().services.get(service_id)
        if service is not None and service.idle_after_ms:
            self._queued.add(service_id)
            self._has_queued.set()

    async def _read(self) -> None:
        started_s = time.monotonic()
        # Shielded, because a cancelled reading would lose the increases that it has read.
        await asyncio.shield(self._sample())
        services = self._assigned().services
        routes = {
            (service_id, route.host, route.path)
            for service_id in {route.service_id for route, _ in self._series} & services.keys()
            for route in services[service_id].routes
        }
        oldest_s = started_s - defaults.REVISION_METRICS_KEPT_MS / 1000
        for (route, revision), series in list(self._series.items()):
            is_old_revision = revision and series.sampled_at_s < oldest_s
            if route not in routes or is_old_revision:
                del self._series[route, revision]

    async def _sample(self) -> None:
        samples = await self._ingress.samples()
        for series in self._series.values():
            series.in_flight = series.waiting = series.overdue = 0
        now_s = time.monotonic()
        before, self._waiting = self._waiting, {}
        for sample in samples:
            self._add(sample)
            if sample.server is not None:
                waiting = before.get((sample.backend, sample.route, sample.server)) or WaitingRequests()
                self._waiting[sample.backend, sample.route, sample.server] = waiting
                series = self._series[sample.route, sample.server.spec_version]
                series.results["abandoned"] += waiting.update(sample, now_s, is_adopted=not self._has_sampled)
                series.waiting += waiting.count
                series.overdue += waiting.overdue
        self._has_sampled |= bool(samples)
        for key, count in self._hangs.hung_requests(samples, now_s).items():
            self._series[key].results["hung"] += count

    def _add_final(self, sample: Sample) -> None:
        """Adds the last sample of a server or a route that is being deleted."""
        self._add(sample)
        if sample.server is not None:
            waiting = self._waiting.pop((sample.backend, sample.route, sample.server), WaitingRequests())
            series = self._series[sample.route, sample.server.spec_version]
            series.results["abandoned"] += waiting.update(sample, time.monotonic())

    def _add(self, sample: Sample) -> None:
        key = (sample.route, sample.server.spec_version if sample.server else 0)
        if key not in self._series:
            self._series[key] = _Series()
        series = self._series[key]
        series.sampled_at_s = time.monotonic()
        series.in_flight += sample.in_flight
        if not sample.increase:
            return
        sums = series.sums
        increase = Counter(sample.increase)
        if sample.server is not None and sample.server.is_h2c:
            # A task that ends a call while the client is still sending resets the stream, which is not an error in
            # HTTP/2.
            increase["eresp"] = max(0, increase["eresp"] - increase["srv_abrt"])
        sums.update(increase)
        if sample.server is None:
            series.requests = sum(sums[f"hrsp_{code}"] for code in _CODES)
            series.errors += increase["hrsp_5xx"]
            series.results["connection_errors"] += _left_unconnected(increase)
            if increase[WRONG_PASSWORDS]:
                self._wrong_passwords[sample.route.service_id, sample.route.host] += increase[WRONG_PASSWORDS]
        else:
            # A server's status counters omit the errors that HAProxy generates on its behalf: 503 (econ), and 502 or
            # 504 (eresp). Its attempts (stot) include those that were retried (wretr) or redispatched to another server
            # (wredis).
            series.requests = max(series.requests, sums["stot"] - sums["wretr"] - sums["wredis"])
            series.errors = min(series.requests, sums["hrsp_5xx"] + sums["econ"] + sums["eresp"] + sums[FAILED_CALLS])
            answered = sum(increase[f"hrsp_{code}"] for code in _CODES if code != "5xx")
            series.results["successes"] += max(0, answered - increase[FAILED_CALLS])
            series.results["client_errors"] += increase["hrsp_4xx"]
            series.results["connection_errors"] += increase["econ"] + increase["eresp"]
            series.results["broken_responses"] += increase["eresp"]
            # If a task returns a status above 599, the route also counts it as "other", but it is no connection error.
            if whole := self._series.get((sample.route, 0)):
                whole.results -= Counter(connection_errors=increase["hrsp_other"])
                whole.errors += increase[FAILED_CALLS]


def _left_unconnected(increase: Counter[str]) -> int:
    """Estimates how many clients of a route gave up while the proxy could not connect to a task.

    HAProxy counts their requests under the status "other". It does the same for a request that a visitor simply aborts,
    which must not count as an error of the route.
    """
    if increase["wretr"] or increase["wredis"] or increase["econ"]:
        return increase["hrsp_other"]
    return 0 if increase["hrsp_2xx"] else max(0, increase["hrsp_other"] - increase["cli_abrt"])


def _families(all_series: list[tuple[tuple[str, ...], int, _Series]]) -> Iterator[Metric]:
    by_code = [*_LABELS, "code"]
    by_revision = [*_LABELS, _REVISION_LABEL]
    requests = CounterMetricFamily("orch_route_requests", "Finished requests by class of status", labels=by_code)
    in_flight = GaugeMetricFamily("orch_route_requests_in_flight", "Open and queued requests", labels=_LABELS)
    sent = CounterMetricFamily("orch_route_version_requests", "Requests sent to a revision's tasks", labels=by_revision)
    failed = CounterMetricFamily("orch_route_version_errors", "Requests that those tasks failed", labels=by_revision)
    times = HistogramMetricFamily("orch_route_response_seconds", "Time until a task's response begins", labels=_LABELS)
    for labels, revision, series in all_series:
        if revision:
            sent.add_metric([*labels, str(revision)], series.requests)
            failed.add_metric([*labels, str(revision)], series.errors)
        else:
            in_flight.add_metric(labels, series.in_flight)
            for code in _CODES:
                requests.add_metric([*labels, code], series.sums[f"hrsp_{code}"])
            counts = accumulate(series.sums[name] for name in TIME_COUNTERS)
            times.add_metric(labels, list(zip(_BUCKET_LABELS, counts, strict=True)), sum_value=None)
    yield from (requests, in_flight, times, sent, failed)

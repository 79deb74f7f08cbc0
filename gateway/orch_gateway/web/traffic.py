"""The web UI's calls for request statistics of routes.

The current figures come from the leader, and their history from the ingress nodes.
"""

from collections.abc import AsyncGenerator, Sequence
from typing import Final

from orch_docker.documents import Json
from orch_gateway.web.calls import Call, Route
from orch_gateway.web.feed import Feed
from orch_gateway.web.rows import image_tag
from orch_gateway.web.usage import CHART_STEPS, chart_span_ms, clamp_to_age, poll, visible_id
from orch_model.services.canary import has_canary
from orch_model.services.task_counts import is_on_node
from orch_model.status.snapshot import Snapshot
from orch_model.usage import RESPONSE_BOUNDS_MS
from orch_proto.control_pb2 import RouteTraffic, Traffic


def _counts(traffic: Traffic) -> Json:
    rates = {"requestsRate": traffic.requests_per_second, "errorsRate": traffic.errors_per_second}
    return {"requests": traffic.requests, "errors": traffic.errors, **rates}


def _revisions(snapshot: Snapshot, route: RouteTraffic) -> list[Json]:
    """Returns a route's request counts for each revision of its service, newest first.

    Only revisions that currently get requests or have tasks on a node are included.
    """
    service = snapshot.services[route.service_id]
    tasks = snapshot.tasks_by_service[route.service_id]
    images = {task.spec_version: f", image {image_tag(task.spec.container.image)}" for task in tasks}
    if len(set(images.values())) == 1:  # identical tags would not tell the revisions apart
        images.clear()
    live = {task.spec_version for task in tasks if is_on_node(task)}
    roles = {service.spec_version: "canary" if has_canary(service) else "current"}
    return [
        {
            "number": number,
            "name": f"{roles.get(number, 'earlier')} revision{images.get(number, '')}",
            **_counts(traffic),
        }
        for number, traffic in sorted(route.revisions.items(), reverse=True)
        if number in live or traffic.requests_per_second
    ]


async def _read(feed: Feed, object_id: str, _span_ms: int, _wait_ms: int) -> Json:
    found = await feed.client.routes.traffic()
    snapshot = await feed.wait_loaded()
    services = {key for key, each in snapshot.services.items() if object_id in (key, each.stack_id)}
    routes = {each.host + each.path: each for each in found if each.service_id in services}
    rows = {name: _counts(each.total) | {"revisions": _revisions(snapshot, each)} for name, each in routes.items()}
    return {"routes": rows}


async def _traffic(call: Call) -> AsyncGenerator[Json | str]:
    """Periodically yields the request and error counts for each route of a service or stack."""
    async for answer in poll(call.feed, _read, call.text("id")):
        yield answer


async def _read_overview(feed: Feed, _id: str, _span_ms: int, _wait_ms: int) -> Json:
    services: dict[str, dict[str, float]] = {}
    for route in await feed.client.routes.traffic():
        rates = services.setdefault(route.service_id, {"requests": 0, "errors": 0})
        rates["requests"] += route.total.requests_per_second
        rates["errors"] += route.total.errors_per_second
    return {"services": services}


async def _overview(call: Call) -> AsyncGenerator[Json | str]:
    """Periodically yields the requests and errors per second of every service that has routes."""
    async for answer in poll(call.feed, _read_overview):
        yield answer


async def _read_chart(feed: Feed, service_id: str, span_ms: int, wait_ms: int) -> Json:
    span_ms = clamp_to_age(span_ms, feed.snapshot().services.get(service_id))
    found = await feed.client.routes.history(service_id, span_ms, steps=CHART_STEPS, wait_ms=wait_ms)
    starts = range(found.since_unix_ms, found.until_unix_ms, found.step_ms)
    lengths_s = [min(found.step_ms, found.until_unix_ms - start) / 1000 for start in starts]

    def rates(counts: Sequence[float]) -> list[float]:
        return [round(count / length_s, 4) for count, length_s in zip(counts, lengths_s, strict=True)]

    def times(share: float) -> list[float | None]:
        estimates = (found.response_ms(step, share) for step in range(len(starts)))
        return [None if each is None else round(each, 1) for each in estimates]

    return {
        "since": found.since_unix_ms,
        "step": found.step_ms,
        "steps": len(starts),
        "requests": rates(found.requests),
        "errors": rates(found.failures),
        "errorCounts": list(map(round, found.failures)),
        "median": times(0.5),
        "slow": times(0.95),
        "longest": RESPONSE_BOUNDS_MS[-2],
        "silent": sorted(found.errors),
    }


async def _chart(call: Call) -> AsyncGenerator[Json | str]:
    """Periodically yields a service's history of requests, errors and response times, for its chart."""
    service_id = await visible_id(call, "service")
    async for answer in poll(call.feed, _read_chart, service_id, chart_span_ms(call), asks_all=True):
        yield answer


ROUTES: Final = (Route("traffic", _traffic), Route("traffic.overview", _overview), Route("traffic.chart", _chart))

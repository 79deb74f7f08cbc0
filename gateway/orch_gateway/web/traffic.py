"""The requests and errors of routes, for the page."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Final

from orch_docker.documents import Json
from orch_gateway.web.calls import Call, Route
from orch_gateway.web.feed import Feed
from orch_gateway.web.rows import image_tag
from orch_gateway.web.usage import poll
from orch_model.services.canary import has_canary
from orch_model.services.task_counts import is_on_node
from orch_model.status.snapshot import Snapshot
from orch_proto.control_pb2 import RouteTraffic, Traffic


def _counts(traffic: Traffic) -> Json:
    rates = {"requestsRate": traffic.requests_per_second, "errorsRate": traffic.errors_per_second}
    return {"requests": traffic.requests, "errors": traffic.errors, **rates}


def _versions(snapshot: Snapshot, route: RouteTraffic) -> list[Json]:
    """Returns the versions that have requests now or tasks that run, newest first."""
    service = snapshot.services[route.service_id]
    tasks = snapshot.tasks_by_service[route.service_id]
    tags = {task.spec_version: image_tag(task.spec.container.image) for task in tasks}
    if len(set(tags.values())) == 1:  # they would not tell the versions apart
        tags.clear()
    live = {task.spec_version for task in tasks if is_on_node(task)}
    newest = "canary" if has_canary(service) else "current"
    return [
        {
            "number": number,
            "name": f"{newest if number == service.spec_version else 'earlier'} version {tags.get(number, '')}".strip(),
            **_counts(traffic),
        }
        for number, traffic in sorted(route.versions.items(), reverse=True)
        if number in live or traffic.requests_per_second
    ]


async def _read(feed: Feed, object_id: str, _span_ms: int, _wait_ms: int) -> Json:
    found = await feed.client.routes.traffic()
    snapshot = await feed.wait_loaded()
    services = {key for key, each in snapshot.services.items() if object_id in (key, each.stack_id)}
    routes = {each.host + each.path: each for each in found if each.service_id in services}
    rows = {name: _counts(each.total) | {"versions": _versions(snapshot, each)} for name, each in routes.items()}
    return {"routes": rows}


async def _traffic(call: Call) -> AsyncGenerator[Json | str]:
    """Follows the routes of a service or a stack."""
    async for answer in poll(call.feed, _read, call.text("id")):
        yield answer


ROUTES: Final = (Route("traffic", _traffic),)

"""``GET /events``: this node's events, merged with the cluster's events if it is a manager."""

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from functools import partial
from typing import Final, Protocol

from aiohttp import web

from orch import Cancelled, InvalidArgument, OrchError, OutcomeUnknown, Unavailable, UserRole
from orch_docker.containers import swarm_labels
from orch_docker.documents import Json
from orch_docker.filters import Filters, filter_keys
from orch_docker.networks import BRIDGE
from orch_gateway.backend import Backend
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.streams import stream_json
from orch_model.access.image_scope import repository_of
from orch_model.access.teams import default_network_name
from orch_model.enums import enum_word
from orch_model.templates.placeholders import container_id, task_name
from orch_proto.control_pb2 import ObjectEvent
from orch_proto.types_pb2 import OBJECT_KIND_IMAGE, OBJECT_KIND_TASK, OBJECT_KIND_VOLUME, ObjectKind

#: Filters that select an object by the start of its name or ID.
_OBJECT_FILTERS: Final = ("config", "container", "daemon", "network", "node", "plugin", "secret", "service", "volume")
_FILTERS: Final = filter_keys("type", "event", "scope", "label", "image", *_OBJECT_FILTERS)
#: How late a cluster event may appear. Its timestamp is from when the change was proposed, not committed.
_LATE_NS: Final = 5 * 10**9
_RECONNECT_S: Final = 1.0
_REPORT_WAIT_S: Final = 1.0
_REPORT_POLL_S: Final = 0.02


class _Source(Protocol):
    def __call__(self, *, since_unix_ns: int, follow: bool) -> AsyncGenerator[ObjectEvent]: ...


async def events(request: ApiRequest) -> web.StreamResponse:
    """Serves ``docker events``: streams the events from ``since`` to ``until`` that match the filters.

    If neither time is given, the stream starts now.
    """
    filters = request.filters(_FILTERS)
    since_ns, until_ns = request.time_ns("since"), request.time_ns("until")
    if until_ns and since_ns > until_ns:
        raise InvalidArgument("invalid time range", "`since` is after `until`")
    if not request.text("since") and not until_ns:
        since_ns = time.time_ns()

    bridge = default_network_name(request.backend.principal.team)

    async def documents() -> AsyncGenerator[Json | None]:
        yield None
        async with aclosing(_merged(request.backend, since_ns, until_ns)) as merged:
            async for event in merged:
                document = _document(event)
                if document["Type"] == "network" and document["Actor"]["Attributes"]["name"] == bridge:
                    document["Actor"] = {"ID": BRIDGE.id, "Attributes": {**event.attributes, "name": "bridge"}}
                is_in_range = not until_ns or event.time_unix_ns <= until_ns
                if is_in_range and _matches(document, filters):
                    yield document

    return await stream_json(request, documents())


async def _merged(backend: Backend, since_ns: int, until_ns: int) -> AsyncGenerator[ObjectEvent]:
    """Yields the events of this node's daemon and of the cluster as one stream.

    Past events come first, sorted by time. New events follow until `until_ns`, or forever if that is 0.
    """
    now_ns = time.time_ns()
    local_source: _Source = backend.local_daemon.container_events
    cluster_source: _Source = partial(_cluster_events, backend)
    local = [event async for event in local_source(since_unix_ns=since_ns, follow=False)]
    stored = [event async for event in cluster_source(since_unix_ns=since_ns, follow=False)]
    # The manager also stores the starts and exits of this node's containers, and reaches further back than the daemon's
    # memory. Drop the duplicates.
    remembered = {(event.id, event.action) for event in local}
    past = local + [event for event in stored if (event.id, event.action) not in remembered]
    for event in sorted(past, key=lambda event: event.time_unix_ns):
        if since_ns <= event.time_unix_ns < now_ns:
            yield event
    # Following starts slightly in the past to catch late events, so remember the events that were already sent.
    shown = {_identity(event) for event in past if now_ns - _LATE_NS <= event.time_unix_ns < now_ns}
    queue: asyncio.Queue[ObjectEvent | OrchError] = asyncio.Queue(1)
    start_ns = max(since_ns, now_ns - _LATE_NS)
    followers = [
        asyncio.create_task(_follow(source, backend, start_ns, queue)) for source in (local_source, cluster_source)
    ]
    try:
        with suppress(TimeoutError):
            while True:
                async with asyncio.timeout((until_ns - time.time_ns()) / 1e9 if until_ns else None):
                    item = await queue.get()
                if isinstance(item, OrchError):
                    raise item
                if since_ns <= max(now_ns, item.time_unix_ns) and _identity(item) not in shown:
                    yield item
    finally:
        for follower in followers:
            follower.cancel()
        await asyncio.wait(followers)


def _identity(event: ObjectEvent) -> tuple[int, str, str]:
    return event.time_unix_ns, event.id, event.action


async def _follow(
    source: _Source, backend: Backend, since_ns: int, queue: asyncio.Queue[ObjectEvent | OrchError]
) -> None:
    """Copies new events from a source into `queue`, and reconnects whenever the source's stream ends.

    That happens when the manager restarts or the node's role changes. An error is put into the queue, and ends the
    copying.
    """
    try:
        while True:
            async with aclosing(source(since_unix_ns=since_ns, follow=True)) as stream:
                async for event in stream:
                    since_ns = event.time_unix_ns + 1
                    await _wait_until_reported(backend, event)
                    await queue.put(event)
            await asyncio.sleep(_RECONNECT_S)
    except OrchError as error:
        await queue.put(error)


async def _cluster_events(backend: Backend, *, since_unix_ns: int, follow: bool) -> AsyncGenerator[ObjectEvent]:
    if not backend.is_manager:
        return
    with suppress(Unavailable, Cancelled, OutcomeUnknown):
        async with aclosing(backend.client.cluster.object_events(since_unix_ns=since_unix_ns, follow=follow)) as stream:
            async for event in stream:
                yield event


async def _wait_until_reported(backend: Backend, event: ObjectEvent) -> None:
    """Delays a container's ``start`` or ``die`` event briefly, until the manager knows the new state.

    Clients inspect the container right after such an event, and must not see its old state.
    """
    age_s = max(time.time_ns() - event.time_unix_ns, 0) / 1e9
    remaining_s = _REPORT_WAIT_S - age_s
    if event.action not in {"start", "die"} or remaining_s <= 0:
        return
    with suppress(TimeoutError, OrchError):
        async with asyncio.timeout(remaining_s):
            while True:
                status = (await backend.client.tasks.get(event.id)).status
                if status.HasField("container") and status.state >= event.task.status.state:
                    return
                await asyncio.sleep(_REPORT_POLL_S)


def _document(event: ObjectEvent) -> Json:
    is_local = event.kind in {OBJECT_KIND_IMAGE, OBJECT_KIND_VOLUME} or event.action in {"connect", "disconnect"}
    attributes = dict(event.attributes) if is_local else {**event.attributes, "name": event.name}
    document = {
        "Type": enum_word(ObjectKind, event.kind),
        "Action": event.action,
        "Actor": {"ID": event.id, "Attributes": attributes},
        "scope": "local" if is_local else "swarm",
        "time": event.time_unix_ns // 10**9,
        "timeNano": event.time_unix_ns,
    }
    if event.kind == OBJECT_KIND_IMAGE:
        return document | {"status": event.action, "id": event.id}
    if event.kind != OBJECT_KIND_TASK:
        return document
    task = event.task
    image = event.task.spec.container.image
    attributes = (
        dict(task.spec.container.labels) | swarm_labels(task) | attributes | {"name": task_name(task), "image": image}
    )
    actor = {"ID": container_id(task), "Attributes": attributes}
    return document | {
        "Type": "container",
        "scope": "local",
        "Actor": actor,
        "status": event.action,
        "id": actor["ID"],
        "from": image,
    }


def _matches(document: Json, filters: Filters) -> bool:
    action = document["Action"]
    attributes = document["Actor"]["Attributes"]
    names = (document["Actor"]["ID"], attributes.get("name", ""))
    images = names if document["Type"] == "image" else (attributes.get("image", ""),)
    spellings = {form for image in images for form in (image, image.partition("@")[0], repository_of(image))}
    return (
        filters.equals("type", document["Type"])
        and filters.equals("scope", document["scope"])
        and filters.matches("event", lambda value: value in {action, action.partition(":")[0]})
        and filters.matches("image", spellings.__contains__)
        and filters.has_labels(attributes)
        and all(any(filters.matches(key, name.startswith) for name in names) for key in _OBJECT_FILTERS)
    )


ROUTES: Final = (ApiRoute("GET", "/events", events, UserRole.READ),)

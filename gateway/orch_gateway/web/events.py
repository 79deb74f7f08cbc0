"""The web UI's calls that read stored cluster events, for the events view and for marks on charts."""

from collections import deque
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import Final

from orch_docker.documents import Json
from orch_gateway.web.calls import Call, Route
from orch_gateway.web.rows import event_row
from orch_gateway.web.usage import visible_id
from orch_model.events import RELEASE_ATTRIBUTE
from orch_proto import defaults
from orch_proto.control_pb2 import EVENT_LEVEL_DETAIL, EVENT_LEVEL_FAILURE, EventLevel
from orch_support.clock import now_unix_ms

_EVENTS_PER_MESSAGE: Final = 100
#: How far the leader's clock is assumed to be behind the gateway's clock at most.
_SKEW_MS: Final = 60_000
#: Maps the event actions that are marked on a service's charts to the text of the mark.
_RELEASES: Final = {
    "created": "release",
    "updated": "release",
    "restarted": "restart",
    "canary promoted": "promotion",
    "rollback started": "rollback",
}
_RELEASES_KEPT: Final = 200


async def _events(call: Call) -> AsyncGenerator[Json]:
    """Yields the latest stored events that match the call's filters, and then whether older ones exist.

    With ``follow``, it then yields new events as they occur, and may repeat an event.
    """
    where: Json = {key: value for key in ("stack", "service", "node") if (value := call.text(key))}
    level = EventLevel.ValueType(call.integer("level", EVENT_LEVEL_FAILURE))
    read = partial(call.client.cluster.events, min_level=level, **where)
    last = call.integer("last", 10 * defaults.WEB_UI_EVENTS) or defaults.WEB_UI_EVENTS
    started_ms = now_unix_ms()
    stored = read(since_unix_ms=call.integer("since"), until_unix_ms=call.integer("until"), last=last, follow=False)
    rows: list[Json] = []
    count = 0
    since_ms = started_ms - _SKEW_MS
    async with aclosing(stored):
        async for event in stored:
            count += 1
            since_ms = event.timestamp_unix_ms
            rows.append(event_row(event))
            if len(rows) == _EVENTS_PER_MESSAGE:
                yield {"events": rows}
                rows = []
    if rows:
        yield {"events": rows}
    yield {"events": [], "more": count == last}
    if call.flag("follow"):
        async with aclosing(read(since_unix_ms=since_ms)) as events:
            async for event in events:
                yield {"events": [event_row(event)]}


async def _releases(call: Call) -> AsyncGenerator[Json]:
    """Yields a service's releases, restarts and rollbacks of the last week, for the marks on its charts.

    The whole list is yielded again, oldest first, whenever an entry is added.
    """
    service_id = await visible_id(call, "service")
    since_ms = now_unix_ms() - defaults.USAGE_HOURLY_KEPT_MS
    releases: deque[Json] = deque(maxlen=_RELEASES_KEPT)
    # Filter by both: events are indexed by the service's name, and the ID excludes the events of its tasks.
    name = call.feed.snapshot().services_and_containers[service_id].spec.annotations.name
    yield {"releases": []}
    events = call.client.cluster.events(
        since_unix_ms=since_ms, last=defaults.WEB_UI_EVENTS, service=name, id=service_id
    )
    async with aclosing(events):
        async for event in events:
            is_bookkeeping = event.action == "updated" and event.level == EVENT_LEVEL_DETAIL
            if event.action in _RELEASES and not is_bookkeeping:
                release = int(event.attributes.get(RELEASE_ATTRIBUTE, "0"))
                releases.append({"at": event.timestamp_unix_ms, "text": _RELEASES[event.action], "release": release})
                yield {"releases": list(releases)}


ROUTES: Final = (Route("events", _events), Route("releases", _releases))

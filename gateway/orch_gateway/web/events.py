"""Reads stored events for a page."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import Final

from orch_docker.documents import Json
from orch_gateway.web.calls import Call, Route
from orch_gateway.web.rows import event_row
from orch_proto import defaults
from orch_proto.control_pb2 import EVENT_LEVEL_FAILURE, EventLevel
from orch_support.clock import now_unix_ms

_EVENTS_PER_MESSAGE: Final = 100
#: How far the leader's clock may be behind.
_SKEW_MS: Final = 60_000


async def _events(call: Call) -> AsyncGenerator[Json]:
    """Yields the newest past events and whether there are more. With ``follow``, new ones follow and may repeat one."""
    where: Json = {key: value for key in ("stack", "service", "node") if (value := call.text(key))}
    level = EventLevel.ValueType(call.integer("level", EVENT_LEVEL_FAILURE))
    read = partial(call.client.cluster.events, min_level=level, **where)
    last = call.integer("last", 10 * defaults.PAGE_EVENTS) or defaults.PAGE_EVENTS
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


ROUTES: Final = (Route("events", _events),)

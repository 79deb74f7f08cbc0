"""Keeps the recent events of this node's objects in memory, so that clients can replay and follow them."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator

from orch_model.access.stack_prefix import is_surely_owned
from orch_proto import defaults
from orch_proto.control_pb2 import ObjectEvent, ObjectEventsRequest
from orch_proto.types_pb2 import OBJECT_KIND_IMAGE


class EventHistory:
    """Keeps the latest `EVENT_HISTORY` events. A reader that falls further behind misses the oldest."""

    def __init__(self) -> None:
        self._events: deque[ObjectEvent] = deque(maxlen=defaults.EVENT_HISTORY)
        self._total = 0
        self._added = asyncio.Event()
        self._is_closed = False

    def add(self, event: ObjectEvent) -> None:
        """Records an event at the current time."""
        event.time_unix_ns = time.time_ns()
        self._events.append(event)
        self._total += 1
        self._added.set()
        self._added.clear()

    def close(self) -> None:
        """Ends all streams."""
        self._is_closed = True
        self._added.set()

    async def read(self, request: ObjectEventsRequest, stack_prefix: str) -> AsyncIterator[ObjectEvent]:
        """Yields the requested events that a user with this prefix may see."""
        events = [event for event in self._events if event.time_unix_ns >= request.since_unix_ns]
        while True:
            seen = self._total
            for event in events:
                # Every user may list all of a node's images.
                if event.kind == OBJECT_KIND_IMAGE or is_surely_owned(stack_prefix, event.name, event.stack):
                    yield event
            if seen == self._total and request.follow and not self._is_closed:
                await self._added.wait()
            if seen == self._total or not request.follow:
                return
            events = list(self._events)[seen - self._total :]

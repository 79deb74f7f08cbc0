"""Keeps the recent events of this node's containers, images and volumes, so that clients can replay and follow them."""

import asyncio
import io
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError
from google.protobuf.proto import parse_length_prefixed, serialize_length_prefixed

from orch_proto import defaults
from orch_proto.control_pb2 import ObjectEvent, ObjectEventsRequest
from orch_support import loggers
from orch_support.state_files import replacing

log = loggers.get("events")
#: The name of the file in the state directory that stores the events.
EVENTS_FILE: Final = "docker-events"
#: The minimum delay before new events are saved, so that they are written in batches. A crash loses the unsaved events.
_SAVE_DELAY_S: Final = 1.0
#: Limits the rate at which the file is written. Events carry their containers' labels, so a user can make the file
#: large, and it is then saved less often.
_SAVE_BYTES_PER_S: Final = 512 * 1024


class EventHistory:
    """A ring buffer of this node's latest Docker events, which is saved to disk and which clients can follow.

    It keeps `EVENT_HISTORY` events. A reader that falls further behind misses the oldest.
    """

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / EVENTS_FILE
        self._events: deque[ObjectEvent] = deque(maxlen=defaults.EVENT_HISTORY)
        self._total = self._saved_total = 0
        self._added = asyncio.Event()
        self._is_closed = False
        try:
            with suppress(FileNotFoundError):
                saved = io.BytesIO(self._path.read_bytes())
                while (event := parse_length_prefixed(ObjectEvent, saved)) is not None:
                    self._events.append(event)
        except OSError, DecodeError, ValueError, OverflowError:
            loggers.report_damage(self._path, "docker events --since lacks earlier events")

    def add(self, event: ObjectEvent) -> None:
        """Records an event at the current time."""
        event.time_unix_ns = time.time_ns()
        self._events.append(event)
        self._total += 1
        self._added.set()
        self._added.clear()

    async def run(self) -> None:
        """Saves the events to disk in batches until cancelled, then saves once more and ends all streams."""
        try:
            while True:
                if self._saved_total == self._total:
                    await self._added.wait()
                size_bytes = sum(event.ByteSize() for event in self._events)
                await asyncio.sleep(max(_SAVE_DELAY_S, size_bytes / _SAVE_BYTES_PER_S))
                await self._save()
        finally:
            self._is_closed = True
            self._added.set()
            await self._save()

    async def _save(self) -> None:
        def write(events: list[ObjectEvent]) -> None:
            data = io.BytesIO()
            for event in events:
                serialize_length_prefixed(event, data)
            with replacing(self._path, durable=False) as file:
                file.write(data.getbuffer())

        total = self._total  # more may be added during the write
        if self._saved_total != total:
            try:
                await asyncio.to_thread(write, list(self._events))
            except OSError as error:
                log.warning("events.not_saved", file=str(self._path), why=str(error))
            self._saved_total = total

    async def read(self, request: ObjectEventsRequest) -> AsyncIterator[ObjectEvent]:
        """Yields the stored events since the requested time and then, if the request says `follow`, new events."""
        events = [event for event in self._events if event.time_unix_ns >= request.since_unix_ns]
        while True:
            seen = self._total
            for event in events:
                yield event
            if not request.follow:
                return
            if seen == self._total and not self._is_closed:
                await self._added.wait()
            unseen = self._total - seen
            if not unseen:
                return  # the history was closed
            events = list(self._events)[-unseen:]

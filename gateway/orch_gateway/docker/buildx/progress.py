"""Turns the events of a build into the vertices that buildx displays."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Hashable
from typing import Final

from google.protobuf.timestamp_pb2 import Timestamp

from orch import BuildEvent, BuildEventKind
from orch_gateway.docker.buildx.limits import waiting_for
from orch_proto import defaults
from orch_proto.buildkit_pb2 import StatusResponse, Vertex, VertexLog

_STDOUT: Final = 1
#: The most text in one queued update. Output is split, and names are cut.
_TEXT_BYTES: Final = 2048


class JobProgress:
    """The progress of one job. A client that reads slowly slows its build down."""

    def __init__(self) -> None:
        self._updates = asyncio.Queue[StatusResponse](defaults.BUILDX_QUEUED_EVENTS)
        self._is_closed = False
        self._running: dict[Hashable, Vertex] = {}

    async def report(self, event: BuildEvent) -> None:
        """Shows an event of the builder."""
        match event.kind:
            case BuildEventKind.STARTED:
                await self.start(event.step, event.text)
            case BuildEventKind.CACHED | BuildEventKind.DONE:
                await self.complete(event.step, cached=event.kind is BuildEventKind.CACHED)
            case BuildEventKind.FAILED:
                await self.complete(event.step, error=event.text or "failed")
            case BuildEventKind.WARNING:
                await self.warn(event.text)
            case _ if event.step in self._running:
                await self._log(self._running[event.step], _encoded(f"{event.text}\n"))
            case _:
                await self._note(event.text)

    async def warn(self, text: str) -> None:
        """Shows a warning."""
        await self._note(f"WARNING: {text}")

    async def start(self, key: Hashable, name: str) -> None:
        """Shows that a step has started. `key` identifies it until it is complete."""
        self._running[key] = _new_vertex(name)
        await self._put(StatusResponse(vertexes=[self._running[key]]))

    async def complete(self, key: Hashable, *, cached: bool = False, error: str = "") -> None:
        """Shows that a step has ended, if it has started."""
        if key in self._running:
            vertex = self._running.pop(key)
            vertex.MergeFrom(Vertex(completed=_now(), cached=cached, error=_label(error)))
            await self._put(StatusResponse(vertexes=[vertex]))

    def close(self) -> None:
        """Ends `updates` after what is queued."""
        self._is_closed = True
        if self._updates.empty():
            self._updates.put_nowait(StatusResponse())  # wakes the reader

    async def updates(self) -> AsyncIterator[StatusResponse]:
        """Yields what has happened since the previous message."""
        while not (self._is_closed and self._updates.empty()):
            merged = await self._updates.get()
            while not self._updates.empty():
                merged.MergeFrom(self._updates.get_nowait())
            yield merged

    async def _log(self, vertex: Vertex, line: bytes) -> None:
        for start in range(0, len(line), _TEXT_BYTES):
            part = line[start : start + _TEXT_BYTES]
            log = VertexLog(vertex=vertex.digest, timestamp=_now(), stream=_STDOUT, msg=part)
            await self._put(StatusResponse(logs=[log]))

    async def _note(self, text: str) -> None:
        vertex = _new_vertex(text)
        vertex.completed.CopyFrom(vertex.started)
        await self._put(StatusResponse(vertexes=[vertex]))

    async def _put(self, update: StatusResponse) -> None:
        async with waiting_for("it to read the progress"):
            await self._updates.put(update)


def _new_vertex(name: str) -> Vertex:
    return Vertex(digest=f"sha256:{secrets.token_hex(32)}", name=_label(name), started=_now())


def _now() -> Timestamp:
    now = Timestamp()
    now.GetCurrentTime()
    return now


def _label(text: str) -> str:
    return _encoded(text)[:_TEXT_BYTES].decode(errors="ignore")


def _encoded(text: str) -> bytes:
    """Protobuf refuses the surrogates of a path that is not UTF-8."""
    return text.encode(errors="replace")

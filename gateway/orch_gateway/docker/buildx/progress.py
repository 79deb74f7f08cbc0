"""Turns the events of a build into BuildKit's progress updates, in which each step is a *vertex*."""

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
#: The maximum amount of text in one queued update. Longer output is split, and longer names are truncated.
_TEXT_BYTES: Final = 2048


class JobProgress:
    """A bounded queue of one build's progress updates, which buildx reads with its ``Status`` call.

    When the queue is full, the build waits, so a client that reads slowly slows down its own build.
    """

    def __init__(self) -> None:
        self._updates = asyncio.Queue[StatusResponse](defaults.BUILDX_QUEUED_EVENTS)
        self._is_closed = False
        self._running: dict[Hashable, Vertex] = {}

    async def report(self, event: BuildEvent) -> None:
        """Queues the progress update for an event from orch's builder."""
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
        """Adds a warning to the progress that buildx displays."""
        await self._note(f"WARNING: {text}")

    async def start(self, key: Hashable, name: str) -> None:
        """Reports to buildx that a build step has started. Pass the same `key` to `complete` later."""
        self._running[key] = _new_vertex(name)
        await self._put(StatusResponse(vertexes=[self._running[key]]))

    async def complete(self, key: Hashable, *, cached: bool = False, error: str = "") -> None:
        """Reports to buildx that the build step `key` has ended. Does nothing if it is not running."""
        if key in self._running:
            vertex = self._running.pop(key)
            vertex.MergeFrom(Vertex(completed=_now(), cached=cached, error=_label(error)))
            await self._put(StatusResponse(vertexes=[vertex]))

    def close(self) -> None:
        """Makes `updates` finish once it has yielded everything that is queued."""
        self._is_closed = True
        if self._updates.empty():
            self._updates.put_nowait(StatusResponse())  # wakes the reader

    async def updates(self) -> AsyncIterator[StatusResponse]:
        """Yields progress messages until `close` is called. Each merges all updates that were queued."""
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
    """Encodes text as UTF-8, replacing the surrogates of non-UTF-8 paths, which protobuf rejects."""
    return text.encode(errors="replace")

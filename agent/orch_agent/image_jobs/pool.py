"""The process that does the heavy work on images: started when needed, kept for a while."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass

from orch_agent.errors import RelayFailed
from orch_proto.node_pb2 import ImageTransfer

#: How long the process waits for the next work (it holds some 20 MiB meanwhile).
KEPT_S = 120.0
#: How long a work that is ended early may take: the worker's own bound, and some.
END_WAIT_S = 10.0
MAX_LINE_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class ImageWorker:
    """The daemon's end of a connection to a process that does one piece of work."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter


class ImageWorkers:
    """Hands work to the process. It ends by itself when this one does, and so do the works."""

    def __init__(self) -> None:
        self._process: asyncio.subprocess.Process | None = None
        self._control: socket.socket | None = None
        self._expiry: asyncio.TimerHandle | None = None
        self._starting = asyncio.Lock()

    @asynccontextmanager
    async def worker(self, order: Mapping[str, str] | None = None) -> AsyncIterator[ImageWorker]:
        """An image worker for one piece of work; ended, if it has not, when the block is left.

        Args:
            order: for a build, what it needs of the node.
        """
        ours, theirs = socket.socketpair()
        with theirs:
            await self.hand_over(theirs, order or {})
        ours.setblocking(False)  # noqa: FBT003 -- the library's
        reader, writer = await asyncio.open_unix_connection(sock=ours, limit=MAX_LINE_BYTES)
        try:
            yield ImageWorker(reader, writer)
        finally:
            with contextlib.suppress(OSError):
                writer.write_eof()  # it removes what it made halfway, and ends
            with contextlib.suppress(TimeoutError, OSError):
                async with asyncio.timeout(END_WAIT_S):
                    while await reader.read(MAX_LINE_BYTES):
                        pass
            writer.close()

    async def hand_over(self, connection: socket.socket, order: Mapping[str, str]) -> None:
        """Have the work done that comes on a connection; the caller's copy of it may be closed."""
        message = json.dumps(dict(order)).encode()
        async with self._starting:
            control = self._control
            if control is not None:
                with contextlib.suppress(OSError):
                    socket.send_fds(control, [message], [connection.fileno()])
                    self._keep()
                    return
            self._forget()
            control = await self._start()
            socket.send_fds(control, [message], [connection.fileno()])
            self._keep()

    async def close(self) -> None:
        """End the process and wait until it has; works go on to their own end."""
        process = self._process
        self._forget()
        if process is not None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(process.wait(), END_WAIT_S)

    async def _start(self) -> socket.socket:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-I",
                "-m",
                "orch_agent.image_jobs.process",
                stdin=theirs.fileno(),
                stdout=asyncio.subprocess.DEVNULL,
                start_new_session=True,
            )
        self._control = ours
        return ours

    def _keep(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        self._expiry = asyncio.get_running_loop().call_later(KEPT_S, self._forget)

    def _forget(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
            self._expiry = None
        if self._control is not None:
            self._control.close()
        self._control = self._process = None


async def events_of(worker: ImageWorker, wish: dict[str, object]) -> AsyncIterator[dict[str, object]]:
    """Gives an image worker its work, and its events until it has ended.

    Raises:
        RelayFailed: it ended without a result.
    """
    worker.writer.write(json.dumps(wish).encode() + b"\n")
    final = False
    async for line in worker.reader:
        event = json.loads(line)
        final = final or "images" in event or "error" in event
        yield event
    if not final:
        raise RelayFailed("INTERNAL", "the image worker ended without a result; see the node's log")


def transfer_of(event: Mapping[str, object]) -> ImageTransfer:
    """Converts a worker's ``transfer`` event to its message."""
    fields = event["transfer"]
    assert isinstance(fields, dict)
    return ImageTransfer(**fields)

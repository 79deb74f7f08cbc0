"""Sends Docker's three kinds of streaming response: framed output, JSON lines and hijacked connections.

When the client disconnects, each function cancels the work that produces the stream and returns.
"""

import asyncio
import json
import select
import struct
from collections.abc import AsyncGenerator, Callable, Coroutine, Mapping
from contextlib import aclosing, suppress
from enum import IntEnum
from typing import Any, Final, override

from aiohttp import http_parser, web, web_protocol

from orch import Cancelled, OrchError
from orch_docker.documents import Json
from orch_gateway.docker.bodies import read_body
from orch_gateway.docker.routing import ApiRequest
from orch_gateway.docker.versions import API_VERSION

_DISCONNECT_POLL_S: Final = 1.0
_LINGER_S: Final = 2.0
_READ_BYTES: Final = 64 * 1024


class FrameKind(IntEnum):
    """The stream that a frame of Docker's multiplexed output belongs to. It is the frame's first byte."""

    STDOUT = 1
    STDERR = 2
    #: An error message from the daemon, which makes the client fail.
    ERROR = 3


def frame(kind: FrameKind, data: bytes, *, tty: bool = False) -> bytes:
    """Prefixes data with the 8-byte header of Docker's multiplexed stream.

    Terminal output (`tty`) is not multiplexed, and is returned unchanged. So is empty data.
    """
    return data if tty or not data else struct.pack(">BxxxI", kind, len(data)) + data


def output_type(request: ApiRequest, *, tty: bool) -> str:
    """Returns the content type of a container's output."""
    if tty or request.version < (1, 42):  # The multiplexed type was added in API 1.42.
        return "application/vnd.docker.raw-stream"
    return "application/vnd.docker.multiplexed-stream"


async def stream_bytes(
    request: ApiRequest,
    chunks: AsyncGenerator[bytes],
    content_type: str,
    *,
    headers: Mapping[str, str] | None = None,
    encode_error: Callable[[OrchError], bytes] | None = None,
) -> web.StreamResponse:
    """Streams `chunks` to the client as a chunked HTTP response.

    Args:
        request: the request to respond to.
        chunks: the body. The headers are sent with the first chunk, so an empty chunk sends only the headers.
        content_type: the type of the body.
        headers: additional headers.
        encode_error: encodes an error that occurs after the headers were sent, as the last chunk. Without it, the
            connection is aborted, so that the client cannot mistake the body for complete.

    Raises:
        OrchError: `chunks` failed before its first item.
    """
    response = web.StreamResponse(headers={"Content-Type": content_type, **(headers or {})})
    transport = _transport(request)

    async def send() -> None:
        try:
            async with aclosing(chunks):
                async for chunk in chunks:
                    await response.prepare(request.http)
                    await response.write(chunk)
        except OrchError as error:
            if not response.prepared:
                raise
            if encode_error is None:
                transport.abort()
            else:
                await response.write(encode_error(error))

    await _while_connected(transport, send())
    return response


async def stream_json(request: ApiRequest, items: AsyncGenerator[Json | None]) -> web.StreamResponse:
    """Streams `items` to the client as newline-delimited JSON.

    An item that is None only sends the headers. An error after the first item is sent as the last object.

    Raises:
        OrchError: `items` failed before its first item.
    """

    async def lines() -> AsyncGenerator[bytes]:
        async with aclosing(items):
            async for item in items:
                yield b"" if item is None else json_line(item)

    def last_line(error: OrchError) -> bytes:
        return json_line({"errorDetail": {"message": str(error)}, "error": str(error)})

    return await stream_bytes(request, lines(), "application/json", encode_error=last_line)


def json_line(item: Json) -> bytes:
    """Encodes an object as one line of compact JSON, including the newline."""
    return json.dumps(item, separators=(",", ":")).encode() + b"\n"


class HijackedConnection:
    """A client's connection that was taken over from HTTP to carry raw input and output, as for exec."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, tty: bool) -> None:
        self._reader = reader
        self._writer = writer
        self.tty = tty

    async def read(self) -> bytes:
        """Returns the client's next input, or b"" once it has closed its sending side.

        The client may still be reading output after that.
        """
        return await self._reader.read(_READ_BYTES)

    async def write(self, kind: FrameKind, data: bytes) -> None:
        """Sends output to the client as one frame, and waits while the client is slow to read."""
        self._writer.write(frame(kind, data, tty=self.tty))
        await self._writer.drain()


class _HijackedResponse(web.StreamResponse):
    """A response that sends nothing, so that aiohttp does not write to a hijacked connection."""

    @override
    async def prepare(self, _request: web.BaseRequest) -> None:
        """Does nothing, because `hijack` has already sent the response's headers."""

    @override
    async def write_eof(self, _data: bytes = b"") -> None:
        """Does nothing, because `hijack` has already closed the connection."""


def allow_tcp_upgrades() -> None:
    """Makes aiohttp use its pure-Python HTTP parser in this process.

    Its C parser discards input that arrives together with an ``Upgrade: tcp`` request.
    """
    web_protocol.HttpRequestParser = http_parser.HttpRequestParserPy  # type: ignore[attr-defined]  # there is no option


async def hijack(
    request: ApiRequest, serve: Callable[[HijackedConnection], Coroutine[Any, Any, None]], *, tty: bool
) -> web.StreamResponse:
    """Takes a request's connection over from HTTP, runs `serve` on the raw stream, and then closes it.

    If `serve` raises an `OrchError`, the message is sent to the client as standard error output.
    """
    if request.http.can_read_body:
        await read_body(request.http)
    transport = _transport(request)
    http_protocol = request.http.protocol
    previous = transport.get_protocol()
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    transport.set_protocol(protocol)
    protocol.connection_made(transport)
    transport.resume_reading()
    reader.feed_data(http_protocol._message_tail)  # noqa: SLF001 -- input that arrived with the request
    writer = asyncio.StreamWriter(transport, protocol, reader, asyncio.get_running_loop())
    is_upgrade = "Upgrade" in request.http.headers
    upgrade = "h2c" if request.http.headers.get("Upgrade") == "h2c" else "tcp"
    status = f"101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: {upgrade}" if is_upgrade else "200 OK"
    content_type = output_type(request, tty=tty)
    writer.write(f"HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nApi-Version: {API_VERSION}\r\n\r\n".encode())
    connection = HijackedConnection(reader, writer, tty=tty)

    async def run() -> None:
        try:
            await serve(connection)
        except OrchError as error:
            await connection.write(FrameKind.STDERR, f"{error}\r\n".encode())

    try:
        await _while_connected(transport, run())
        await _linger(reader, writer)
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()
    except BaseException:
        transport.abort()
        raise
    finally:
        previous.connection_lost(None)  # aiohttp counts the connection as open until it is told otherwise.
    return _HijackedResponse()


async def _linger(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Closes the sending side of a connection, and discards the client's input for a short time.

    Closing a socket with unread input would reset the connection.
    """
    with suppress(OSError, TimeoutError):
        async with asyncio.timeout(_LINGER_S):
            if writer.can_write_eof():
                writer.write_eof()
                while await reader.read(_READ_BYTES):
                    pass


def _transport(request: ApiRequest) -> asyncio.Transport:
    transport = request.http.transport
    if transport is None or transport.is_closing():
        raise Cancelled("the client has disconnected")
    return transport


async def _while_connected(transport: asyncio.Transport, work: Coroutine[Any, Any, None]) -> None:
    task = asyncio.create_task(work)
    try:
        await asyncio.wait({task}, timeout=_DISCONNECT_POLL_S)
        while not task.done() and _is_connected(transport):
            await asyncio.wait({task}, timeout=_DISCONNECT_POLL_S)
        if task.done():
            with suppress(ConnectionError):
                task.result()
    finally:
        task.cancel()
        await asyncio.wait({task})


def _is_connected(transport: asyncio.Transport) -> bool:
    """Returns whether the client can still receive data, even if it has closed its sending side.

    Only POLLHUP distinguishes a closed socket from a half-closed one.
    """
    if transport.is_closing():
        return False
    sock = transport.get_extra_info("socket")
    if sock is None or sock.fileno() < 0:
        return False
    poller = select.poll()
    poller.register(sock.fileno(), select.POLLHUP)
    return not poller.poll(0)

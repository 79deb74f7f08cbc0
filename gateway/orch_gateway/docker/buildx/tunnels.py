"""Serves gRPC on a connection that a client has upgraded from HTTP.

grpcio cannot take over an existing connection, so the bytes are proxied to a server on a private Unix socket.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import grpc

from orch_proto import defaults
from orch_support.cancellation import first_error_group

_READ_BYTES: Final = 256 * 1024
_SERVER_OPTIONS: Final = (
    # Limits how much gRPC buffers for each unread stream. By default it raises that amount without a limit.
    ("grpc.http2.lookahead_bytes", defaults.BUILDX_MESSAGE_BYTES),
    ("grpc.http2.bdp_probe", 0),
    ("grpc.max_receive_message_length", defaults.BUILDX_MESSAGE_BYTES),
    # Higher than orch's own limit on calls, so that a client hits the limit that has a helpful error message.
    ("grpc.max_concurrent_streams", 2 * defaults.BUILDX_CALLS),
    ("grpc.http2.max_ping_strikes", 0),  # Go's gRPC sends a ping whenever it receives data
)


@dataclass(frozen=True, slots=True)
class Tunnel:
    """A bidirectional byte stream between the gateway and buildx."""

    #: Returns the next bytes, or b"" at the end of the stream.
    read: Callable[[], Awaitable[bytes]]
    write: Callable[[bytes], Awaitable[None]]


async def serve(tunnel: Tunnel, handlers: Sequence[grpc.GenericRpcHandler[Any, Any]], own_dir: Path) -> None:
    """Runs a gRPC server for one tunnel until the client disconnects, then cancels the open calls.

    The server's private socket is in `own_dir`, and exists only until the tunnel is connected to it.
    """
    server = grpc.aio.server(handlers=handlers, options=_SERVER_OPTIONS)
    try:
        with TemporaryDirectory(prefix="", dir=own_dir) as private:
            server.add_insecure_port(f"unix:{private}/s")
            await server.start()
            reader, writer = await asyncio.open_unix_connection(f"{private}/s")
        await copy(tunnel, reader, writer)
    finally:
        await server.stop(None)


async def copy(tunnel: Tunnel, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copies bytes between a tunnel and a socket, in both directions, until either side closes."""

    async def write(data: bytes) -> None:
        writer.write(data)
        await writer.drain()

    async def pump(read: Callable[[], Awaitable[bytes]], write: Callable[[bytes], Awaitable[None]]) -> None:
        while data := await read():
            await write(data)

    try:
        await until_first_ends(pump(tunnel.read, write), pump(lambda: reader.read(_READ_BYTES), tunnel.write))
    finally:
        writer.transport.abort()


async def until_first_ends(*directions: Coroutine[Any, Any, None]) -> None:
    """Runs coroutines concurrently until one returns or loses its connection, then cancels the rest."""
    with suppress(ConnectionError):
        async with first_error_group() as group:
            tasks = [group.create_task(direction) for direction in directions]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                task.cancel()

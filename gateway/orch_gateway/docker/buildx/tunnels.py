"""Serves gRPC on a client's connection. grpcio cannot adopt one, so the bytes are copied to a private socket."""

from __future__ import annotations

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
    # gRPC buffers this much of each stream before anyone reads it. By default it raises the amount without a limit.
    ("grpc.http2.lookahead_bytes", defaults.BUILDX_MESSAGE_BYTES),
    ("grpc.http2.bdp_probe", 0),
    ("grpc.max_receive_message_length", defaults.BUILDX_MESSAGE_BYTES),
    ("grpc.max_concurrent_streams", 2 * defaults.BUILDX_CALLS),  # so that a client meets the limit that has a message
    ("grpc.http2.max_ping_strikes", 0),  # Go's gRPC sends a ping whenever it receives data
)


@dataclass(frozen=True, slots=True)
class Tunnel:
    """A byte stream to a client."""

    #: Returns no bytes at the end.
    read: Callable[[], Awaitable[bytes]]
    write: Callable[[bytes], Awaitable[None]]


async def serve(tunnel: Tunnel, handlers: Sequence[grpc.GenericRpcHandler[Any, Any]], run_dir: Path) -> None:
    """Answers the client's calls until it disconnects, and then cancels those that are left.

    The private socket is in `run_dir`, and exists only until it is connected.
    """
    server = grpc.aio.server(handlers=handlers, options=_SERVER_OPTIONS)
    try:
        with TemporaryDirectory(prefix="", dir=run_dir) as private:
            server.add_insecure_port(f"unix:{private}/s")
            await server.start()
            reader, writer = await asyncio.open_unix_connection(f"{private}/s")
        await copy(tunnel, reader, writer)
    finally:
        await server.stop(None)


async def copy(tunnel: Tunnel, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copies in both directions until either side closes."""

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
    """Runs both directions of a connection, until one of them returns or loses the connection."""
    with suppress(ConnectionError):
        async with first_error_group() as group:
            tasks = [group.create_task(direction) for direction in directions]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                task.cancel()

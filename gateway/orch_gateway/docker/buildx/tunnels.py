"""Runs gRPC over a client's connection. grpcio cannot adopt one, so the bytes are copied to a private socket."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import grpc

from orch_proto import defaults
from orch_support.cancellation import first_error_group

_READ_BYTES: Final = 256 * 1024
#: gRPC buffers this much of each stream before anyone reads it. By default it raises the amount without a limit.
_WINDOW: Final = (("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", defaults.BUILDX_MESSAGE_BYTES))
_SERVER_OPTIONS: Final = (
    *_WINDOW,
    ("grpc.max_receive_message_length", defaults.BUILDX_MESSAGE_BYTES),
    ("grpc.max_concurrent_streams", 2 * defaults.BUILDX_CALLS),  # so that a client meets the limit that has a message
    ("grpc.http2.max_ping_strikes", 0),  # Go's gRPC sends a ping whenever it receives data
)
_CHANNEL_OPTIONS: Final = (
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 512 * 1024),
    ("grpc.max_metadata_size", 64 * 1024),  # the errors of buildx carry a stack trace
    ("grpc.client_idle_timeout_ms", 2**31 - 1),  # for ever, because the connection cannot be opened again
)


@dataclass(frozen=True, slots=True)
class Tunnel:
    """A byte stream to a client."""

    #: Returns no bytes at the end.
    read: Callable[[], Awaitable[bytes]]
    write: Callable[[bytes], Awaitable[None]]
    #: Where to create the private socket, which exists only until it is connected.
    run_dir: Path


async def serve(tunnel: Tunnel, handlers: Sequence[grpc.GenericRpcHandler[Any, Any]]) -> None:
    """Answers the client's calls until it disconnects, and then cancels those that are left."""
    server = grpc.aio.server(handlers=handlers, options=_SERVER_OPTIONS)
    try:
        with TemporaryDirectory(prefix="", dir=tunnel.run_dir) as private:
            server.add_insecure_port(f"unix:{private}/s")
            await server.start()
            reader, writer = await asyncio.open_unix_connection(f"{private}/s")
        await _copy(tunnel, reader, writer)
    finally:
        await server.stop(None)


@asynccontextmanager
async def channel_to(tunnel: Tunnel) -> AsyncIterator[tuple[grpc.aio.Channel, asyncio.Task[None]]]:
    """Yields a channel to a client that acts as the server, and a task that ends when the client disconnects."""
    accepted = asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]](1)
    async with AsyncExitStack() as cleanup:
        with TemporaryDirectory(prefix="", dir=tunnel.run_dir) as private:
            listener = await asyncio.start_unix_server(lambda *ends: accepted.put_nowait(ends), f"{private}/s")
            with closing(listener):
                channel = grpc.aio.insecure_channel(f"unix:{private}/s", _CHANNEL_OPTIONS)
                await cleanup.enter_async_context(channel)
                channel.get_state(try_to_connect=True)
                async with asyncio.timeout(defaults.GATEWAY_READ_TIMEOUT_MS / 1000):
                    reader, writer = await accepted.get()
        cleanup.callback(writer.close)
        copying = asyncio.create_task(_copy(tunnel, reader, writer))
        cleanup.callback(copying.cancel)
        yield channel, copying


async def _copy(tunnel: Tunnel, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copies in both directions until either side closes."""

    async def write(data: bytes) -> None:
        writer.write(data)
        await writer.drain()

    async def pump(read: Callable[[], Awaitable[bytes]], write: Callable[[bytes], Awaitable[None]]) -> None:
        with suppress(ConnectionError):
            while data := await read():
                await write(data)

    try:
        async with first_error_group() as group:
            inwards = group.create_task(pump(tunnel.read, write))
            outwards = group.create_task(pump(lambda: reader.read(_READ_BYTES), tunnel.write))
            await asyncio.wait((inwards, outwards), return_when=asyncio.FIRST_COMPLETED)
            inwards.cancel()
            outwards.cancel()
    finally:
        writer.transport.abort()

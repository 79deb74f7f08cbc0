"""Responds to other nodes' probes during a network check: echoes datagrams and returns checksums of streams."""

import asyncio
import contextlib
import socket
import zlib
from typing import Any, Final, override

from orch_agent.network.probe_packets import STREAM_BYTES

#: The echo port (RFC 862). Nothing else runs in the network namespace.
PORT: Final = 7
_STREAM_TIMEOUT_S: Final = 3.0


class _Echo(asyncio.DatagramProtocol):
    """A UDP echo server, which sends each datagram back to its sender."""

    _transport: asyncio.DatagramTransport

    @override
    def connection_made(self, transport: Any) -> None:
        """Stores the transport."""
        self._transport = transport

    @override
    def datagram_received(self, data: bytes, addr: Any) -> None:
        """Echoes a datagram."""
        self._transport.sendto(data, addr)


def listening_sockets(*, with_ipv6: bool = False) -> tuple[socket.socket, socket.socket]:
    """Opens the responder's UDP and TCP sockets, in that order, in the calling thread's network namespace."""
    family = socket.AF_INET6 if with_ipv6 else socket.AF_INET  # In a new namespace, IPv6 sockets accept IPv4 too.
    with contextlib.ExitStack() as undo:
        datagrams = undo.enter_context(socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
        datagrams.bind(("", PORT))
        streams = undo.enter_context(socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
        streams.bind(("", PORT))
        streams.listen(128)
        undo.pop_all()
        return datagrams, streams


class Responder:
    """Answers other nodes' probes during a network check: echoes UDP datagrams, and checksums TCP streams."""

    def __init__(self, transport: asyncio.BaseTransport, server: asyncio.Server) -> None:
        self._transport = transport
        self._server = server

    @classmethod
    async def start(cls, datagrams: socket.socket, streams: socket.socket) -> Responder:
        """Takes ownership of the sockets and starts serving."""
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(_Echo, sock=datagrams)
        return cls(transport, await asyncio.start_server(_handle_stream, sock=streams))

    def close(self) -> None:
        """Stops listening. Open connections finish on their own."""
        self._transport.close()
        self._server.close()


async def _handle_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError, TimeoutError, asyncio.IncompleteReadError):
        async with asyncio.timeout(_STREAM_TIMEOUT_S):
            data = await reader.readexactly(STREAM_BYTES)
            writer.write(zlib.crc32(data).to_bytes(4, "big"))
            await writer.drain()
    writer.close()

"""The gateway's calls to buildx, against a real gRPC server and against peers that break the protocol."""

import asyncio
import socket
import struct
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing
from pathlib import Path
from typing import Any

import grpc
import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection

from orch import InvalidArgument
from orch_gateway.docker.buildx import tunnels
from orch_gateway.docker.buildx.channel import CallFailed, Channel
from orch_gateway.docker.buildx.session import BuildxSession
from orch_proto.buildkit_pb2 import BytesMessage

DATA, HEADERS, SETTINGS, PUSH_PROMISE, CONTINUATION = 0, 1, 4, 5, 9
END_HEADERS = 4
#: Stream 2, with the headers of "GET http://x/".
PROMISE = b"\0\0\0\x02\x82\x86\x84\x01\x01x"
Peer = Callable[[tunnels.Tunnel], Coroutine[Any, Any, None]]


def run(peer: Peer, scenario: Callable[[Channel], Awaitable[None]]) -> None:
    async def tunnel_over(end: socket.socket) -> tuple[tunnels.Tunnel, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(sock=end)

        async def write(data: bytes) -> None:
            writer.write(data)
            await writer.drain()

        return tunnels.Tunnel(lambda: reader.read(65536), write), writer

    async def connected() -> None:
        (ours, our_writer), (theirs, their_writer) = [await tunnel_over(end) for end in socket.socketpair()]
        channel = Channel(ours)
        tasks = [asyncio.create_task(channel.run()), asyncio.create_task(peer(theirs))]
        tasks[1].add_done_callback(lambda _: their_writer.close())
        try:
            async with asyncio.timeout(30):
                await scenario(channel)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            our_writer.transport.abort()
            their_writer.transport.abort()

    asyncio.run(connected())


@pytest.fixture
def sent() -> list[int]:
    """The sizes of the messages that the method `Flood` has sent."""
    return []


@pytest.fixture
def server(tmp_path_factory: pytest.TempPathFactory, sent: list[int]) -> Peer:
    async def echo(_requests: object, context: Any) -> None:
        while isinstance(request := await context.read(), bytes):
            await context.write(request)

    async def refuse(_requests: object, context: Any) -> None:
        await context.abort(grpc.StatusCode.NOT_FOUND, "no such café")

    async def flood(_requests: object, context: Any) -> None:
        for _ in range(1000):
            await context.write(BytesMessage(data=bytes(100_000)).SerializeToString())
            sent.append(100_000)

    methods = {"Echo": echo, "Refuse": refuse, "Flood": flood}
    handlers = {name: grpc.stream_stream_rpc_method_handler(method) for name, method in methods.items()}
    directory: Path = tmp_path_factory.mktemp("x")
    return lambda tunnel: tunnels.serve(tunnel, [grpc.method_handlers_generic_handler("t", handlers)], directory)


def test_messages_and_statuses_arrive(server: Peer) -> None:
    """More than the windows hold passes in both directions, and an error keeps its code and its text."""
    messages = [BytesMessage(data=bytes([number]) * number * 1000) for number in range(100)]

    async def scenario(channel: Channel) -> None:
        call = channel.call("/t/Echo", BytesMessage)
        writing = asyncio.create_task(call.write(*messages, is_last=True))
        assert [await call.read() for _ in range(len(messages) + 1)] == [*messages, None]
        await writing
        with pytest.raises(CallFailed, match="no such café") as caught:
            await channel.call("/t/Refuse", BytesMessage).read()
        assert caught.value.code is grpc.StatusCode.NOT_FOUND
        assert not channel.calls

    run(server, scenario)


@pytest.mark.slow
def test_a_call_that_nobody_reads_holds_little_and_blocks_no_other(server: Peer, sent: list[int]) -> None:
    """It continues when it is read again."""

    async def scenario(channel: Channel) -> None:
        flood, echo = channel.call("/t/Flood", BytesMessage), channel.call("/t/Echo", BytesMessage)
        for _ in range(200):
            await echo.write(BytesMessage(data=b"x"))
            assert await echo.read() == BytesMessage(data=b"x")
        assert sum(sent) < 2 << 20
        for _ in range(1000):
            assert await flood.read()
        assert await flood.read() is None

    run(server, scenario)


def answering(body: bytes) -> Peer:
    """Returns a peer that answers each call with some bytes, and never ends it."""

    async def serve(tunnel: tunnels.Tunnel) -> None:
        connection = H2Connection(H2Configuration(client_side=False))
        connection.initiate_connection()
        while data := await tunnel.read():
            for event in connection.receive_data(data):
                if isinstance(event, events.RequestReceived):
                    connection.send_headers(event.stream_id, [(":status", "200")])
                    connection.send_data(event.stream_id, body)
            await tunnel.write(connection.data_to_send())

    return serve


async def hang_up(tunnel: tunnels.Tunnel) -> None:
    await tunnel.read()


def frame(kind: int, payload: bytes = b"", stream_id: int = 0, flags: int = 0) -> bytes:
    return len(payload).to_bytes(3) + struct.pack(">BBI", kind, flags, stream_id) + payload


def sending(data: bytes) -> Peer:
    """Returns a peer that sends some bytes in small parts, and stays connected."""

    async def send(tunnel: tunnels.Tunnel) -> None:
        for start in range(0, len(data), 7):
            await tunnel.write(data[start : start + 7])
            await asyncio.sleep(0)
        await asyncio.Event().wait()

    return send


@pytest.mark.parametrize(
    ("peer", "why"),
    [
        (answering(struct.pack(">?I", 0, 2**32 - 1)), "larger than"),
        (answering(struct.pack(">?I", 1, 0)), "compressed"),
        (answering(struct.pack(">?I", 0, 1) + b"\xff"), "malformed"),
        (hang_up, "disconnected"),
        (sending(frame(DATA)), "disconnected"),
        (sending(frame(SETTINGS) + b"\xff\xff\xff" + bytes(6)), "disconnected"),  # the start of a frame of 16 MiB
        (sending(frame(SETTINGS, struct.pack(">HI", 1, 0)) * 200), "disconnected"),
        (sending(frame(SETTINGS) + frame(HEADERS, b" ", 1) + frame(CONTINUATION, b" ", 1) * 4), "disconnected"),
        (sending(frame(SETTINGS) + frame(PUSH_PROMISE, PROMISE, 1, END_HEADERS)), "disconnected"),
    ],
)
def test_a_violation_fails_the_calls(peer: Peer, why: str) -> None:
    """An oversized message is refused by its announcement. Later calls fail too, instead of waiting."""

    async def scenario(channel: Channel) -> None:
        for _ in range(2):
            with closing(channel.call("/t/Any", BytesMessage)) as call, pytest.raises(CallFailed, match=why):
                await call.read()

    run(peer, scenario)


def test_a_peer_that_pings_without_reading_is_not_read_either() -> None:
    """The answers would fill the memory."""
    has_stalled = asyncio.Event()

    async def ping(tunnel: tunnels.Tunnel) -> None:
        connection = H2Connection(H2Configuration(client_side=False))
        connection.initiate_connection()
        await tunnel.write(connection.data_to_send())
        connection.ping(bytes(8))
        pings = connection.data_to_send() * 1000
        for _ in range(1000):
            try:
                await asyncio.wait_for(tunnel.write(pings), 1)
            except TimeoutError:
                has_stalled.set()
                break
        await asyncio.Event().wait()

    async def scenario(channel: Channel) -> None:
        await has_stalled.wait()
        assert len(channel.connection.data_to_send()) < 1 << 20

    run(ping, scenario)


def test_long_metadata_is_not_compressed() -> None:
    """It would take minutes for a line of a megabyte in .dockerignore."""

    async def scenario(channel: Channel) -> None:
        channel.call("/t/Any", BytesMessage, [("pattern", "a" * 10_000)])
        assert b"a" * 10_000 in channel.connection.data_to_send()

    run(sending(b""), scenario)


def test_too_many_patterns_are_refused_before_a_call_starts() -> None:
    """Each would be a header."""

    async def scenario(channel: Channel) -> None:
        with pytest.raises(InvalidArgument, match="use wildcards"):
            BuildxSession(channel).diff_copy("context", paths=["a"], excluded=["b"] * 10_000)
        assert not channel.calls

    run(sending(b""), scenario)

"""The packet server of the supervisor and the network process."""

import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from orch_kernel.loop import Loop
from orch_kernel.packets.server import PacketServer, Request, listen_at
from orch_kernel.packets.wire import PacketError


class Echo(PacketServer):
    max_message_bytes = 1000
    max_connections = 1
    max_unsent = 100
    client: socket.socket
    refusals = 0

    def handle(self, request: Request) -> None:
        try:
            request.parse()
            request.respond({"text": request.op * request.fields["times"]})
        except PacketError as error:
            request.respond({}, error)

    def report(self, error: Exception) -> dict[str, object]:
        return {"message": str(error)}

    def on_too_many_connections(self) -> None:
        self.refusals += 1

    def iterate(self) -> None:
        self.loop.soon(self.loop.stop)
        self.loop.run()

    def exchange(self, packet: bytes) -> bytes:
        self.client.send(packet)
        self.iterate()
        return self.client.recv(2000)


def connect(directory: Path) -> socket.socket:
    client = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    client.connect(str(directory / "s"))
    return client


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Echo]:
    with ExitStack() as stack:
        loop = stack.enter_context(closing(Loop(lambda error: pytest.fail(repr(error)))))
        echo = stack.enter_context(closing(Echo(loop, listen_at(str(tmp_path / "s")))))
        echo.client = stack.enter_context(connect(tmp_path))
        echo.iterate()
        yield echo


def test_bad_packets_get_an_error_and_the_connection_stays(server: Echo) -> None:
    """Malformed and oversized messages are refused, and one of the largest size is answered."""
    good = b'{"seq":7,"op":"a","times":2}'
    for packet in (b"{", b"[]", b"{}", b"[" * 1000, good.ljust(1001), b'{"seq":7,"op":"a","times":1000}'):
        assert "error" in json.loads(server.exchange(packet))
    assert server.exchange(good.ljust(1000)) == b'{"seq":7,"ok":{"text":"aa"}}'


def test_a_slow_client_gets_everything_in_order_up_to_the_limit(server: Echo) -> None:
    """Messages queue behind a full socket, and a client that overflows the queue is disconnected."""
    (connection,) = server.connections
    for number in range(100):
        connection.send({"event": number})
    for number in range(100):
        server.iterate()
        assert json.loads(server.client.recv(100)) == {"event": number}
    for number in range(200):
        connection.send({"event": number})
    assert not server.connections


def test_connections_are_limited(server: Echo, tmp_path: Path) -> None:
    """Only the owner may connect, and a connection above the limit is closed."""
    assert (tmp_path / "s").stat().st_mode & 0o777 == 0o600
    with connect(tmp_path) as second:
        server.iterate()
        assert (second.recv(1), server.refusals) == (b"", 1)

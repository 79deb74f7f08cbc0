"""The agent's links to the local processes."""

import asyncio
import json
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from orch_agent.assignments import AssignedObjects, AssignmentDelta
from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.network.sync import NetworkSync
from orch_agent.packet_client import PacketLink
from orch_network import protocol
from orch_proto.objects_pb2 import Network
from support.agent.samples import LOCAL_NODE

Answer = Callable[[dict[str, object]], dict[str, object] | None]


class Server:
    """A fake server. Its callback returns the response, or None to close the connection."""

    def __init__(self, path: Path, response: Answer) -> None:
        self.path = path
        self.answer = response
        self.connections = 0

    async def run(self) -> None:
        """Serves connections one at a time."""
        loop = asyncio.get_running_loop()
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK) as listener:
            self.path.unlink(missing_ok=True)
            listener.bind(str(self.path))
            listener.listen()
            while True:
                connection, _ = await loop.sock_accept(listener)
                self.connections += 1
                with connection:
                    await self._serve(connection)

    async def _serve(self, connection: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while packet := await loop.sock_recv(connection, 1 << 20):
            request = json.loads(packet)
            messages = self.answer(request)
            if messages is None:
                return
            await loop.sock_sendall(connection, json.dumps({"seq": request["seq"], **messages}).encode())


async def with_link(server: Server, link: PacketLink, scenario: Callable[[], object]) -> None:
    tasks = [asyncio.create_task(server.run()), asyncio.create_task(link.run())]
    try:
        async with asyncio.timeout(20):
            await scenario()  # type: ignore[misc]
    finally:
        for task in tasks:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task


def test_responses_and_errors_reach_their_caller(tmp_path: Path) -> None:
    """Each call gets its own response, and an error carries the server's kind and message."""

    def answer(request: dict[str, object]) -> dict[str, object]:
        if request["op"] == "bad":
            return {"error": {"kind": "not_found", "message": "no such thing"}}
        return {"ok": {"echo": request["value"]}}

    path = tmp_path / "s"
    link = PacketLink("test", path)

    async def scenario() -> None:
        answers = await asyncio.gather(*(link.call("echo", {"value": n}) for n in range(50)))
        assert [item["echo"] for item in answers] == list(range(50))
        with pytest.raises(LinkRefused, match="no such thing") as refused:
            await link.call("bad")
        assert refused.value.kind == "not_found"

    asyncio.run(with_link(Server(path, answer), link, scenario))


def test_lost_connection_fails_pending_calls_and_reconnects(tmp_path: Path) -> None:
    """The pending call fails, and the next one uses a new connection after on_connected has run."""
    hung_up = []

    def answer(request: dict[str, object]) -> dict[str, object] | None:
        if request["op"] == "die" and not hung_up:
            hung_up.append(True)
            return None
        return {"ok": {}}

    path = tmp_path / "s"
    greeted = []

    async def greet() -> None:
        await link.call_now("hello")
        greeted.append(True)

    link = PacketLink("test", path, on_connected=greet)
    server = Server(path, answer)

    async def scenario() -> None:
        with pytest.raises(LinkLost):
            await link.call("die")
        await link.call("again")
        assert server.connections == 2
        assert len(greeted) == 2

    asyncio.run(with_link(server, link, scenario))


def test_a_handshake_that_outlives_its_connection_starts_over(tmp_path: Path) -> None:
    """Each further request of the handshake fails, even if the handshake has ignored an earlier failure."""

    async def main() -> None:
        server = Server(tmp_path / "s", lambda _: None if server.connections == 1 else {"ok": {}})

        async def handshake() -> None:
            for _ in range(2):
                with suppress(LinkLost):
                    await link.call_now("optional")
            await link.call_now("required")

        async def scenario() -> None:
            await link.call("ping", timeout_s=5)

        link = PacketLink("runtime", server.path, on_connected=handshake)
        await with_link(server, link, scenario)
        assert server.connections == 2

    asyncio.run(main())


def test_call_without_a_server_times_out(tmp_path: Path) -> None:
    """A call to a process that never starts raises LinkLost at its timeout."""
    link = PacketLink("test", tmp_path / "absent")

    async def scenario() -> None:
        running = asyncio.create_task(link.run())
        with pytest.raises(LinkLost, match="did not respond"):
            await link.call("hello", timeout_s=0.05)
        running.cancel()

    asyncio.run(scenario())


def test_an_oversized_request_is_refused_and_the_link_stays(tmp_path: Path) -> None:
    """The process could not read its sequence number, so the caller would wait for ever."""
    link = PacketLink("test", tmp_path / "s", max_request_bytes=1000)
    server = Server(link.path, lambda _request: {"ok": {}})

    async def scenario() -> None:
        with pytest.raises(LinkRefused, match="the limit is 1000 bytes"):
            await link.call("echo", {"value": "x" * 1000})
        await link.call("echo")
        assert server.connections == 1

    asyncio.run(with_link(server, link, scenario))


def test_ports_that_exceed_a_packet_all_arrive(tmp_path: Path) -> None:
    """Ports that do not fit in one request are sent as individual patches."""
    link = PacketLink("test", tmp_path / "s", max_request_bytes=1500)
    ports = [protocol.PublishedPort("tcp", number, "n", "web", 80) for number in range(1, 21)]
    received: list[object] = []

    def answer(request: dict[str, Any]) -> dict[str, object]:
        received.extend([request["port"]] if "port" in request else [])
        return {"ok": {}}

    async def scenario() -> None:
        await link.call("status")
        sync = NetworkSync(link, LOCAL_NODE, list)
        sync.apply(AssignedObjects(networks={"n": Network(id="n")}), AssignmentDelta())
        await sync._ports._set_ports({port.key: port for port in ports})
        assert received == json.loads(json.dumps(protocol.to_json(ports)))

    asyncio.run(with_link(Server(link.path, answer), link, scenario))

"""A client that has stopped reading cannot fill the gateway."""

import asyncio
import select
from contextlib import ExitStack
from pathlib import Path

import pytest

from orch_agent.gateway.activation import GatewayActivator, gateway_command
from orch_agent.gateway.node_sockets import open_node_sockets
from orch_agent.host.accounts import Account
from orch_proto import defaults
from support.cluster.playground_driver import wait_for
from support.docker.clients import ApiClient
from support.rpc.real_manager import RealManager, with_manager


@pytest.mark.slow
def test_the_newest_stalled_connection_is_closed(tmp_path: Path) -> None:
    """The client keeps its other connections, and can still make requests."""
    api = ApiClient(tmp_path / "docker.sock")

    def stall() -> None:
        assert api.request("POST", "/configs/create", {"Name": "large", "Data": "eHh4" * 125_000}).status == 201
        closed = select.poll()
        with ExitStack() as stack:
            for _ in range(defaults.GATEWAY_STALLED_CONNECTIONS + 1):
                client = stack.enter_context(api.connect())
                client.sendall(b"GET /configs HTTP/1.1\r\nHost: x\r\n\r\n")
                assert client.recv(12) == b"HTTP/1.1 200"
                closed.register(client, select.POLLHUP)
            ((descriptor, _),) = wait_for(lambda: closed.poll(0), "a closed connection")
            assert descriptor == client.fileno()
            assert api.request("DELETE", "/configs/large").status == 204

    async def scenario(_manager: RealManager) -> None:
        gateway = GatewayActivator(gateway_command(tmp_path, (), "info"), Account(), tmp_path)
        open_node_sockets(gateway, tmp_path, "", None)
        async with gateway.running():
            await asyncio.to_thread(stall)

    with_manager(tmp_path, scenario)

"""A copy or a forwarded connection that makes no progress ends."""

import asyncio
import os
import socket
from functools import partial
from pathlib import Path

import pytest

from orch_agent.client_stream import ClientStream
from orch_agent.containers.copying import receive_archive
from orch_agent.containers.messages import CopyIn
from orch_agent.containers.port_forward import forward_connection
from orch_agent.errors import RelayFailed
from orch_agent.helpers.owners import Owner
from orch_agent.task.connections import connect_inside
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import RelayDown, RelayUp
from orch_proto.node_pb2 import RelayInput


class Client:
    """Sends the same data again and again, or nothing at all."""

    def __init__(self, data: bytes = b"") -> None:
        self._data = data

    async def read(self) -> RelayDown:
        await asyncio.sleep(0 if self._data else 3600)
        return RelayDown(input=RelayInput(data=self._data))

    async def write(self, _: RelayUp, /) -> None:
        """Discards the output."""

    async def done_writing(self) -> None:
        """Has nothing to close."""


@pytest.fixture(autouse=True)
def short_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(defaults, "STALLED_STREAM_MS", 100)


def test_a_server_that_stops_reading_loses_its_connection() -> None:
    """The node would otherwise never read the frame that says that the client has gone."""

    async def forward(port: int) -> None:
        async with asyncio.timeout(10):
            await forward_connection(partial(connect_inside, None, []), port, ClientStream(Client(bytes(65536))))

    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(RelayFailed, match="stopped reading"):
        asyncio.run(forward(server.getsockname()[1]))


def test_a_copy_ends_when_its_client_sends_nothing(tmp_path: Path) -> None:
    """It holds up other copies, and the container's next start."""

    async def receive() -> None:
        async with asyncio.timeout(10):
            await receive_archive(CopyIn(root, "/"), Owner(), ClientStream(Client()))

    root = os.open(tmp_path, os.O_PATH)
    with pytest.raises(RelayFailed, match="stalled"):
        asyncio.run(receive())
    os.close(root)

"""A member with a real log and a real gRPC transport, using mutual TLS on loopback."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from orch_consensus.datastore import StateMachine
from orch_manager.members.channels import consensus_channels
from orch_proto.raft_pb2_grpc import RaftServicer, add_RaftServicer_to_server
from orch_raft.driver import EmbeddedDatastore
from orch_raft.limits import RaftOptions
from orch_raft.transport.client import GrpcTransport
from orch_raft.transport.service import RaftService
from orch_rpc import servers, tls
from orch_rpc.addresses import parse_address
from orch_rpc.identity import IdentitySource

TIMEOUT_S = 20.0


class _ReplicationOnly(RaftService, RaftServicer):
    """Leaves the membership calls unimplemented."""


class TlsMember:
    """A datastore, its transport and its server."""

    def __init__(
        self,
        directory: Path,
        source: IdentitySource,
        port: int,
        machine: StateMachine,
        options: RaftOptions | None = None,
    ) -> None:
        self.address = f"127.0.0.1:{port}"
        self.source = source
        self.transport = GrpcTransport(consensus_channels(source), self.address)
        self.datastore = EmbeddedDatastore(directory, machine, transport=self.transport, options=options)
        self._server = servers.new_server()

    async def start(self, *extra_servicers: Any) -> None:
        service = _ReplicationOnly(self.datastore, self.transport)  # type: ignore[abstract]
        add_RaftServicer_to_server(service, self._server)
        for add in extra_servicers:
            add(self._server)
        await servers.start_on_tls(
            self._server, parse_address(self.address), tls.mutual_server_credentials(self.source)
        )
        await self.datastore.start()

    async def stop(self) -> None:
        await self.datastore.stop()
        await self._server.stop(None)

    async def exit(self) -> None:
        """Stops as a killed process does, without transferring the leadership."""
        await self.transport.close()
        await self._server.stop(None)
        self.datastore._loop.halt()
        self.datastore._loop.mark_stopped()
        await self.datastore.stop()


def run(body: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(50):
            await body()

    asyncio.run(bounded())


async def until(condition: Callable[[], bool], what: str) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(TIMEOUT_S):
            while not condition():  # noqa: ASYNC110  # there is no event to wait for
                await asyncio.sleep(0.01)
            return
    pytest.fail(f"timed out after {TIMEOUT_S:g} s waiting until {what}")

"""The stream of Raft messages to a manager that reads more slowly than its peer writes."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from orch_consensus.datastore import Member
from orch_manager.members.channels import consensus_channels
from orch_proto.raft_pb2_grpc import RaftServicer, add_RaftServicer_to_server
from orch_raft.core.messages import Message, MessageKind
from orch_raft.transport.client import GrpcTransport
from orch_raft.transport.service import RaftService
from orch_rpc import servers, tls
from orch_rpc.addresses import parse_address
from orch_rpc.identity import IdentitySource
from support.free_ports import free_ports
from support.raft.tls_member import run, until
from support.rpc.servers import TestCluster, store_with

MESSAGES = 300


class SlowReceiver:
    """Stands in for an overloaded leader, which reads the next batch only when the test gives it a turn."""

    def __init__(self) -> None:
        self.batches: list[Sequence[Message]] = []
        self.turns = asyncio.Semaphore(0)

    def received(self) -> list[int]:
        return [message.index for batch in self.batches for message in batch]

    def messages_arrived(self, messages: Sequence[Message]) -> None:
        self.batches.append(messages)

    async def wait_for_room(self) -> None:
        await self.turns.acquire()

    def member(self, _raft_id: int) -> None:
        return None

    def was_removed(self, _raft_id: int) -> bool:
        return False


class Service(RaftService, RaftServicer):
    """Leaves the membership calls unimplemented."""


@asynccontextmanager
async def sending_to(service: Service, directory: Path) -> AsyncIterator[GrpcTransport]:
    """Serves `service` as member 1, and yields the transport of member 2."""
    source = IdentitySource(store_with(directory, TestCluster().manager("node")))
    address = f"127.0.0.1:{free_ports()}"
    server = servers.new_server()
    add_RaftServicer_to_server(service, server)
    await servers.start_on_tls(server, parse_address(address), tls.mutual_server_credentials(source))
    transport = GrpcTransport(consensus_channels(source), "")
    transport.start(2, Mock())
    transport.set_members({1: Member(1, "node", address)})
    try:
        yield transport
    finally:
        await transport.close()
        await server.stop(None)


async def overwhelm(directory: Path) -> SlowReceiver:
    """Sends ten messages for each turn of the receiver, and then lets the receiver catch up."""
    receiver: Any = SlowReceiver()
    async with sending_to(Service(receiver, Mock()), directory) as transport:
        for index in range(MESSAGES):
            transport.send([Message(MessageKind.READ_INDEX, 2, 1, term=1, index=index)])
            await until(lambda: bool(receiver.batches), "the stream is open")
            if index % 10 == 0:
                receiver.turns.release()
            await asyncio.sleep(0.002)  # Give the transport the chance to send each message on its own.
        for _ in range(MESSAGES):
            receiver.turns.release()
        await until(lambda: len(receiver.received()) == MESSAGES, "all messages have arrived")
    return receiver


def test_a_slow_receiver_gets_fewer_and_larger_batches(tmp_path: Path) -> None:
    """No backlog builds up in the stream, behind which a follower's reads would wait until they time out."""

    async def scenario() -> None:
        receiver = await overwhelm(tmp_path)
        assert receiver.received() == list(range(MESSAGES))
        assert len(receiver.batches) < MESSAGES / 2

    run(scenario)

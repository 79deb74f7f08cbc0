"""Three members over gRPC with mutual TLS on loopback."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import grpc.aio
import pytest

from orch_consensus.datastore import Member, MembershipAction, MembershipChange
from orch_manager.members.channels import consensus_channels
from orch_proto import raft_pb2
from orch_proto.raft_pb2_grpc import RaftStub
from orch_raft.core.messages import Message, MessageKind
from orch_raft.limits import RaftOptions
from orch_raft.storage import bootstrap_cluster, prepare_joiner
from orch_raft.transport.client import GrpcTransport
from orch_rpc.identity import Identity, IdentitySource
from support.free_ports import free_ports
from support.raft.counting_machine import CountingMachine
from support.raft.tls_member import TIMEOUT_S, TlsMember, run, until
from support.rpc.servers import TestCluster, store_with

pytestmark = pytest.mark.usefixtures("steady_leader")

OPTIONS = RaftOptions(heartbeat_ms=50, election_ms=400, snapshot_every_entries=300, keep_entries=20)


class Cluster:
    """Members by Raft ID. Node IDs are `node-<Raft ID>`."""

    def __init__(self, directory: Path, options: RaftOptions = OPTIONS) -> None:
        self.options = options
        self.directory = directory
        self.authority = TestCluster()
        self.members: dict[int, TlsMember] = {}
        self.machines: dict[int, CountingMachine] = {}
        self.ports: dict[int, int] = {}

    def source(self, identity: Identity) -> IdentitySource:
        directory = self.directory / f"identity-{identity.name}-{identity.role.value}"
        return IdentitySource(store_with(directory, identity))

    async def start(self, raft_id: int) -> TlsMember:
        source = self.source(self.authority.manager(f"node-{raft_id}"))
        port = self.ports.setdefault(raft_id, free_ports())
        self.machines[raft_id] = CountingMachine()
        member = TlsMember(self.directory / f"raft-{raft_id}", source, port, self.machines[raft_id], self.options)
        self.members[raft_id] = member
        await member.start()
        return member

    async def grow(self, count: int) -> None:
        self.ports[1] = free_ports()
        bootstrap_cluster(self.directory / "raft-1", Member(1, "node-1", f"127.0.0.1:{self.ports[1]}"))
        leader = (await self.start(1)).datastore
        for raft_id in range(2, count + 1):
            prepare_joiner(self.directory / f"raft-{raft_id}", raft_id)
            joiner = await self.start(raft_id)
            member = Member(raft_id, f"node-{raft_id}", joiner.address)
            await leader.change_membership(MembershipChange(MembershipAction.ADD_LEARNER, member), timeout_s=TIMEOUT_S)
            await until(lambda: all(peer.caught_up for peer in leader.status().peers), "it caught up")
            await leader.change_membership(MembershipChange(MembershipAction.PROMOTE, member), timeout_s=TIMEOUT_S)

    async def leader(self) -> TlsMember:
        await until(lambda: any(m.datastore._loop.is_ready_leader for m in self.members.values()), "there is a leader")
        return next(member for member in self.members.values() if member.datastore._loop.is_ready_leader)

    async def agree(self) -> None:
        machines = list(self.machines.values())
        await until(lambda: all(machine.commands == machines[0].commands for machine in machines), "all members agree")

    async def stop(self) -> None:
        for member in list(self.members.values()):
            await member.stop()


@pytest.mark.slow
def test_three_members_commit_over_tls(tmp_path: Path) -> None:
    """Commits, catching up from a snapshot and linearizable reads all work over TLS."""

    async def body() -> None:
        cluster = Cluster(tmp_path)
        await cluster.grow(3)
        leader = await cluster.leader()
        await asyncio.gather(*(leader.datastore.propose(b"%d" % n, timeout_s=TIMEOUT_S) for n in range(500)))
        await cluster.agree()
        away = next(raft_id for raft_id, member in cluster.members.items() if member is not leader)
        await cluster.members[away].stop()
        for start in range(500, 3000, 250):
            numbers = range(start, start + 250)
            data = [b"%d" % number + bytes(b"x" * 1000) for number in numbers]
            await asyncio.gather(*(leader.datastore.propose(payload, timeout_s=TIMEOUT_S) for payload in data))
        await cluster.start(away)
        await cluster.agree()
        assert cluster.machines[away].restored == 2, "its own at the start, then the leader's"
        for member in cluster.members.values():
            applied = await leader.datastore.propose(b"x", timeout_s=TIMEOUT_S)
            assert await member.datastore.read_barrier() >= applied.index
        await cluster.stop()

    run(body)


def test_a_stopped_leader_is_replaced(tmp_path: Path) -> None:
    """A stopped leader is replaced without losing acknowledged writes, and rejoins as a follower."""

    async def body() -> None:
        cluster = Cluster(tmp_path)
        await cluster.grow(3)
        old = await cluster.leader()
        raft_id = old.datastore.status().member_id
        for number in range(20):
            await old.datastore.propose(b"%d" % number, timeout_s=TIMEOUT_S)
        await old.stop()
        del cluster.members[raft_id]
        new = await cluster.leader()
        await new.datastore.propose(b"after", timeout_s=TIMEOUT_S)
        await cluster.start(raft_id)
        await cluster.agree()
        assert cluster.machines[raft_id].commands == [*(b"%d" % number for number in range(20)), b"after"]
        await cluster.stop()

    run(body)


def test_a_leader_that_exits_is_replaced_without_a_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Followers notice that the leader's port has closed. The election timeout is longer than the test."""
    watched: list[int] = []
    open_connection = asyncio.open_connection

    async def record(host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        streams = await open_connection(host, port)
        watched.append(port)
        return streams

    monkeypatch.setattr(asyncio, "open_connection", record)

    async def body() -> None:
        cluster = Cluster(tmp_path, RaftOptions(election_ms=600_000))
        await cluster.grow(3)
        for _ in range(3):
            old = await cluster.leader()
            raft_id = old.datastore.status().member_id
            await old.datastore.propose(b"before", timeout_s=TIMEOUT_S)
            await cluster.agree()
            await until(lambda: watched.count(cluster.ports[raft_id]) >= 2, "both followers watch")  # noqa: B023
            watched.clear()
            await cluster.members.pop(raft_id).exit()
            await cluster.leader()
            await cluster.start(raft_id)
        await cluster.stop()

    run(body)


def test_impersonation_is_denied(tmp_path: Path) -> None:
    """Messages and snapshots are denied if the certificate belongs to another node or to a worker."""

    async def body() -> None:
        cluster = Cluster(tmp_path)
        await cluster.grow(2)
        address = cluster.members[1].address
        batch = raft_pb2.RaftMessageBatch(messages=[raft_pb2.RaftMessage(type=8, to=1, term=99, **{"from": 2})])
        chunk = raft_pb2.RaftSnapshotChunk(term=99, meta=raft_pb2.RaftSnapshotMeta(index=9, term=9), **{"from": 2})
        for identity in (cluster.authority.manager("node-9"), cluster.authority.worker("node-2")):
            async with consensus_channels(cluster.source(identity))(address) as channel:
                for method, message in ((RaftStub(channel).Stream, batch), (RaftStub(channel).Snapshot, chunk)):
                    # gRPC's client can report INTERNAL if the refusal arrives while it is still writing.
                    for _ in range(10):
                        if (code := await method(iter([message])).code()) is not grpc.StatusCode.INTERNAL:
                            break
                    assert code is grpc.StatusCode.PERMISSION_DENIED
        assert cluster.members[1].datastore.status().term < 99
        await cluster.stop()

    run(body)


def test_each_snapshot_uses_the_current_certificate() -> None:
    """The connection that carries a peer's messages may be older than a renewal, and its certificate expired."""

    async def body() -> None:
        dial, receiver = Mock(side_effect=grpc.aio.insecure_channel), Mock()
        transport = GrpcTransport(dial, "")
        transport.start(1, receiver)
        transport.record_address(2, f"127.0.0.1:{free_ports()}")
        for count in (1, 2):
            transport.send_snapshot(Message(MessageKind.SNAPSHOT, 1, 2, 1), Mock(side_effect=OSError))
            await until(lambda: receiver.snapshot_sent.call_count == count, "the attempt has ended")  # noqa: B023
        await transport.close()
        assert dial.call_count == 2

    run(body)

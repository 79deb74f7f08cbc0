"""A real manager under attack from anonymous peers and compromised workers."""

import asyncio
import socket
from contextlib import AsyncExitStack, ExitStack, suppress
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from orch_agent.daemon.certificate_renewal import join
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import AgentMessage
from orch_proto.dispatcher_pb2_grpc import DispatcherStub
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from orch_proto.types_pb2 import OBJECT_KIND_NODE
from orch_rpc import metrics_server
from orch_rpc.connection_limits import Connection, excess, parse_peer
from orch_rpc.errors import InvalidArgument, PermissionDenied, rpc_errors
from orch_rpc.identity import Identity
from orch_rpc.metrics_server import serve_metrics
from orch_rpc.tls import joining_channel, manager_channel
from support.free_ports import free_ports
from support.polling import until
from support.rpc.real_manager import FIRST_MANAGER, RealManager, with_manager

pytestmark = pytest.mark.slow

ISSUE = "/orch.v1.CA/IssueNodeCertificate"


def is_open(connection: socket.socket) -> bool:
    try:
        return bool(connection.recv(1, socket.MSG_DONTWAIT))
    except BlockingIOError:
        return True
    except ConnectionError:
        return False


async def assert_idle_connections_are_limited(port: int) -> None:
    limit = defaults.ANONYMOUS_CONNECTIONS_PER_ADDRESS + 2  # one more for each node that is not connected
    with ExitStack() as stack:
        bystander = stack.enter_context(socket.create_connection(("127.0.0.1", port), source_address=("127.0.0.2", 0)))
        flood = [stack.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in range(limit + 20)]
        await until(lambda: sum(map(is_open, flood)) <= limit)
        assert is_open(bystander)


async def attach_as(manager: RealManager, identity: Identity, hostname: str) -> Node:
    message = AgentMessage()
    message.open.node_id = identity.name
    message.open.description.hostname = hostname
    message.open.description.engine.labels["trusted"] = "yes"
    async with manager_channel(manager.address, identity) as channel:
        call = DispatcherStub(channel).Attach()
        await call.write(message)
        with rpc_errors("attach"):
            return (await call.read()).opened.node


def test_host_names_are_unique_and_only_an_administrator_changes_them(tmp_path: Path) -> None:
    """Neither joining nor reporting gives a worker another node's name, a new name, or engine labels."""

    async def scenario(manager: RealManager) -> None:
        token = (await manager.tokens()).worker
        await join(manager.address, token, hostname="vault")
        for name in ("vault", "VAULT", "one", FIRST_MANAGER, FIRST_MANAGER[:5]):
            with pytest.raises(PermissionDenied, match=f"host name {name} "):
                await join(manager.address, token, hostname=name)
        thief = (await join(manager.address, token, hostname="x")).identity
        for name in ("vault", "unused", "\x1b[2J"):
            node = await attach_as(manager, thief, name)
            assert (node.description.hostname, dict(node.description.engine.labels)) == ("x", {})
            assert "it reports" in node.status.message
        await until(lambda: "only an administrator" in manager.log.read_text())

        async def rename(name: str) -> control.UpdateResponse:
            node.spec.annotations.name = name
            request = control.UpdateRequest(kind=OBJECT_KIND_NODE, id=node.id, spec=control.Spec(node=node.spec))
            request.version_index = node.meta.version_index
            async with manager.as_local() as (_, api):
                return await api.Update(request)

        with pytest.raises(PermissionDenied, match="belongs to node"):
            await rename("Vault")
        node = await attach_as(manager, thief, "unused")
        assert not (await rename("unused")).object.node.status.message
        node = await attach_as(manager, thief, "unused")
        assert (node.description.hostname, node.status.message) == ("unused", "")

    with_manager(tmp_path, scenario)


def test_floods_leave_room_for_others(tmp_path: Path) -> None:
    """Unfinished calls do not stop joining, idle connections do not displace a session, and workers are limited."""

    async def scenario(manager: RealManager) -> None:
        token = (await manager.tokens()).worker
        async with AsyncExitStack() as stack:
            unfinished = []
            for _ in range(40):
                channel = await stack.enter_async_context(joining_channel(manager.address, manager.cluster.roots_pem))
                unfinished += [channel.stream_unary(ISSUE)() for _ in range(2)]
                await unfinished[-1].wait_for_connection()
            worker = (await join(manager.address, token, hostname="two")).identity
        async with manager_channel(manager.address, worker) as channel:
            session = DispatcherStub(channel).Attach()
            await session.write(AgentMessage(open={"node_id": worker.name}))
            await session.read()
            for address in (manager.address, manager.address.for_joining):
                await assert_idle_connections_are_limited(address.port)
            await session.write(AgentMessage(heartbeat={"sequence": 7}))
            while (await session.read()).heartbeat.sequence != 7:
                pass
            unparsable = b"\xff" * 1_000_000
            with pytest.raises(PermissionDenied), rpc_errors("call"):
                await channel.unary_unary("/orch.v1.Control/ApplyStack")(unparsable)
            with pytest.raises(InvalidArgument, match="is limited to"), rpc_errors("call"):
                await channel.unary_unary(ISSUE)(unparsable)
            calls = [channel.unary_unary("/orch.v1.Control/List")(b"") for _ in range(defaults.PEER_CALL_BURST + 50)]
            assert "calls too often" in "".join([await call.details() for call in calls])

    with_manager(tmp_path, scenario)


def test_metrics_ports_limit_connections() -> None:
    """One address cannot hold many connections to the metrics port of a manager or an agent."""

    async def scenario() -> None:
        port = free_ports(1)
        stop = serve_metrics(CollectorRegistry(), f"127.0.0.1:{port}")
        try:
            await assert_idle_connections_are_limited(port)
        finally:
            stop()

    asyncio.run(scenario())


def test_metrics_ports_limit_the_size_of_requests() -> None:
    """The server stops reading headers at its limit, instead of collecting megabytes for each connection."""

    async def scenario() -> None:
        port = free_ports(1)
        stop = serve_metrics(CollectorRegistry(), f"127.0.0.1:{port}")
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            writer.write(b"GET /metrics HTTP/1.1\r\n" + (b"Padding: " + b"x" * 1000 + b"\r\n") * 50)
            with suppress(ConnectionResetError):
                assert await reader.read(), "the server waited for more headers until the connection timed out"
        finally:
            writer.close()
            stop()

    asyncio.run(scenario())


def test_waiting_scrapes_share_one_collection(monkeypatch: pytest.MonkeyPatch) -> None:
    """While the event loop is busy, a flood of scrapes queues no further work for it."""
    monkeypatch.setattr(metrics_server, "SCRAPE_WAIT_S", 0)

    async def scenario() -> None:
        collector = metrics_server.LoopCollector(CollectorRegistry())
        for _ in range(10):
            with pytest.raises(TimeoutError):
                collector.collect()
        await asyncio.sleep(0)
        assert len(asyncio.all_tasks() - {asyncio.current_task()}) == 1

    asyncio.run(scenario())


def test_admission_stops_after_many_problems(tmp_path: Path) -> None:
    """A spec with countless problems gets a readable answer, and an oversized one is not examined at all."""

    async def scenario(manager: RealManager) -> None:
        for count, problem in ((10_000, "is not a valid variable name"), (400_000, "the limit is 10000")):
            spec = ServiceSpec(annotations={"name": "shop_web"})
            spec.task.container.image = "web:1"
            spec.task.container.env.extend(["="] * count)
            async with manager.as_local() as (_, api):
                with pytest.raises(InvalidArgument, match=problem), rpc_errors("call"):
                    await api.Create(control.CreateRequest(spec=control.Spec(service=spec)))
                with pytest.raises(InvalidArgument, match=problem), rpc_errors("call"):
                    await api.PlanStack(control.ApplyStackRequest(spec=StackSpec(name="shop", services=[spec])))

    with_manager(tmp_path, scenario)


def test_cluster_traffic_has_reserved_room() -> None:
    """A flood from many addresses displaces neither a session nor a known node that reconnects, and it expires."""
    session, reconnecting = Connection(0, 0, ("a", 1), 30, "worker a"), Connection(1, 1, ("b", 1), 30)
    flood = [Connection(n, n, (f"host{n}", 1), 30) for n in range(2, 2000)]
    everything = [session, reconnecting, *flood]
    closed = excess(everything, {"b"}, 0)
    assert len(everything) - len(closed) == defaults.ANONYMOUS_CONNECTIONS + 1
    assert not any(connection in closed for connection in (session, reconnecting, flood[-1]))
    assert excess(everything, {"b"}, 30)[::-1] == everything[1:]
    assert parse_peer("ipv6:%5Bfd00::1%5D:7") == ("fd00::1", 7)


def test_serving_metrics_does_not_wait_for_dns(monkeypatch: pytest.MonkeyPatch) -> None:
    """A reverse lookup would block the event loop while a DNS server is silent, and cost a leader its lease."""
    monkeypatch.setattr(socket, "gethostbyaddr", lambda _host: pytest.fail("the address was looked up"))

    async def serve() -> None:
        serve_metrics(CollectorRegistry(), f"127.0.0.1:{free_ports(1)}")()

    asyncio.run(serve())

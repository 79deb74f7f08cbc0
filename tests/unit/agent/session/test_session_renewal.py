"""A session must not outlive the certificate that it was opened with, because exec and logs use its connection."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc
import pytest

from orch_agent.daemon.cluster_node import ClusterNode
from orch_agent.daemon.shutdown import NodeShutdown
from orch_agent.session.client import SessionClient
from orch_agent.session.managers import ManagerQueue
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import ManagerMessage
from orch_proto.dispatcher_pb2_grpc import DispatcherServicer, add_DispatcherServicer_to_server
from orch_proto.objects_pb2 import NODE_STOP_REASON_LEAVE, NodeDescription
from orch_rpc.certificates import CertificateRole
from orch_rpc.channels import unix_channel
from support.rpc.servers import DAY_MS, TestCluster


class Leader(DispatcherServicer):
    """Keeps every session open until the node leaves."""

    def __init__(self) -> None:
        self.sessions = asyncio.Queue[None]()
        self.has_left = False

    async def Attach(self, _requests: Any, context: Any) -> None:  # type: ignore[override]  # noqa: N802 - named by gRPC
        await context.read()
        await context.write(ManagerMessage(opened={"heartbeat_period_ms": 60_000}))
        self.sessions.put_nowait(None)
        while (message := await context.read()) is not grpc.aio.EOF:
            if message.HasField("leaving"):
                self.has_left = True
                return


@pytest.fixture(autouse=True)
def _long_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """A renewal is not a failure, so nothing here may wait for a backoff."""
    monkeypatch.setattr(defaults, "AGENT_BACKOFF_FIRST_MS", DAY_MS)


@pytest.mark.parametrize(("role", "days"), [(CertificateRole.WORKER, 5), (CertificateRole.MANAGER, 0)])
def test_a_renewal_schedules_a_new_session(role: CertificateRole, days: int) -> None:
    """Shells survive a renewal. After a demotion, managers refuse the old certificate at once."""
    cluster = TestCluster()
    old = cluster.identity("n", role, lifetime_ms=10 * DAY_MS)
    node = Mock(_session_identity=old, _role_change=AsyncMock(), manager=None)
    asyncio.run(ClusterNode._on_renewed(node, cluster.worker("n")))
    (delay_s,) = node.agent.replace_session_after.call_args.args
    assert delay_s == pytest.approx(days * DAY_MS / 1000, rel=0.01)


@asynccontextmanager
async def session(directory: Path) -> AsyncIterator[tuple[Leader, SessionClient]]:
    """Yields a leader and a client that is connected to it."""
    leader, server = Leader(), grpc.aio.server()
    add_DispatcherServicer_to_server(leader, server)
    server.add_insecure_port(f"unix:{directory}/s")
    await server.start()
    async with unix_channel(directory / "s") as channel, asyncio.timeout(30):
        opened = asyncio.Event()
        client = SessionClient(
            node_id="n",
            managers=ManagerQueue(["leader"]),
            dial=lambda _: channel,
            describe=NodeDescription,
            reporter=Mock(next_batch=asyncio.Event().wait),
            worker=Mock(running_task_ids=list, topic_digests=list),
            calls=Mock(),
            relay=Mock(),
            handler=Mock(session_opened=lambda _: opened.set()),
            applied=asyncio.Queue[str]().get,
        )
        running = asyncio.create_task(client.run())
        try:
            await leader.sessions.get()
            await opened.wait()
            yield leader, client
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
            await server.stop(None)


def test_an_outdated_session_is_replaced(tmp_path: Path) -> None:
    """The agent dials again, although the leader has not ended the session."""

    async def scenario() -> None:
        async with session(tmp_path) as (leader, client):
            client.replace_after(0)
            await leader.sessions.get()

    asyncio.run(scenario())


@pytest.mark.parametrize("iterations", range(6))
def test_a_node_that_leaves_during_a_renewal_tells_the_leader(tmp_path: Path, iterations: int) -> None:
    """A manager leaves right after its demotion. The leader must learn of it, or `orch node rm` is refused."""

    async def scenario() -> None:
        async with session(tmp_path) as (leader, client):
            client.replace_after(0)
            for _ in range(iterations):
                await asyncio.sleep(0)
            worker, network = Mock(controllers={}, is_offline=False), Mock(is_forwarding=False)
            ingress = AsyncMock(close_ports=Mock(), announce_closing=AsyncMock(return_value=0))
            pool = Mock(volumes_with_snapshots=list)
            await NodeShutdown(worker, client, Mock(), network, ingress, node_id="", pool=pool).run(
                NODE_STOP_REASON_LEAVE, 1
            )
            assert leader.has_left

    asyncio.run(scenario())


def test_a_write_after_the_end_of_a_session_is_harmless() -> None:
    """The call may end before the reader wakes up. A message that is sent in between must not end the daemon."""

    async def scenario() -> None:
        outgoing = asyncio.Queue[Any]()
        outgoing.put_nowait("a heartbeat")
        await SessionClient._send(Mock(), Mock(write=AsyncMock(side_effect=asyncio.InvalidStateError)), outgoing)

    asyncio.run(scenario())

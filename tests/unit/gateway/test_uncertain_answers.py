"""The Docker API says "no such container" and "retry" only if that is true."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from orch import Principal, Unavailable, UserRole
from orch_gateway.backend import Backend, Upstreams
from orch_gateway.docker.app import add_docker_api
from orch_proto import control_pb2 as control
from orch_proto import control_pb2_grpc, daemon_pb2_grpc
from orch_proto.daemon_pb2 import MembershipState, NodeInfoResponse
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from orch_rpc.servers import new_server

# ruff: noqa: N802 -- gRPC's names


class Peer:
    """A daemon or manager without containers, whose manager is lost during the write of a secret."""

    def __init__(self, info: NodeInfoResponse) -> None:
        self.info = info
        self.is_writing = asyncio.Event()

    def __getattr__(self, _name: str) -> Any:
        async def unavailable(*_: object) -> None:
            raise Unavailable("cannot serve the call", "there is no leader")

        return unavailable

    async def NodeInfo(self, *_: object) -> NodeInfoResponse:
        return self.info

    async def List(self, *_: object) -> control.ListResponse:
        return control.ListResponse()

    async def CallNodes(self, *_: object) -> control.CallNodesResponse:
        return control.CallNodesResponse(answers=[control.NodeResponse()])

    async def Create(self, request: control.CreateRequest, _context: object) -> control.CreateResponse:
        if request.spec.HasField("secret"):
            self.is_writing.set()
            await asyncio.Event().wait()
        return control.CreateResponse()


@asynccontextmanager
async def gateway(run_dir: Path, peer: Any, *, manager: bool) -> AsyncIterator[tuple[Any, grpc.aio.Server]]:
    server, upstreams, app = new_server(), Upstreams(run_dir, run_dir), web.Application()
    control_pb2_grpc.add_ControlServicer_to_server(peer, server)
    daemon_pb2_grpc.add_DaemonServicer_to_server(peer, server)
    for name in ("orchd.sock", "manager.sock")[: 1 + manager]:
        server.add_insecure_port(f"unix:{run_dir / name}")
    await server.start()
    add_docker_api(app, lambda _: Backend(upstreams, Principal("admin", UserRole.ADMIN)))
    try:
        async with TestClient(TestServer(app)) as client:
            yield client, server
    finally:
        await server.stop(None)


@pytest.mark.parametrize(
    ("manager", "knows_all", "status"), [(False, True, 404), (False, False, 503), (True, False, 503), (True, True, 503)]
)
def test_a_container_that_may_exist_is_not_missing(
    tmp_path: Path, *, manager: bool, knows_all: bool, status: int
) -> None:
    """``docker rm -f`` takes 404 for success, so neither a rebooted node nor a leaderless manager may say it."""

    async def scenario() -> None:
        peer = Peer(NodeInfoResponse(node_id="node", knows_all_containers=knows_all))
        async with gateway(tmp_path, peer, manager=manager) as (client, _):
            assert (await client.delete("/containers/stays?force=1")).status == status

    asyncio.run(scenario())


def test_the_manager_says_why_there_is_no_leader(tmp_path: Path) -> None:
    """The gateway passes on the cause and the advice, although the node's daemon has been serving the request."""

    class Manager(Peer):
        async def ClusterInfo(self, *_: object) -> control.ClusterInfoResponse:
            return control.ClusterInfoResponse(no_leader_reason="etcd has no quorum", no_leader_advice="start it")

    async def scenario() -> None:
        info, manager = NodeInfoResponse(node_id="node"), new_server()
        servicer: Any = Manager(info)
        control_pb2_grpc.add_ControlServicer_to_server(servicer, manager)
        manager.add_insecure_port(f"unix:{tmp_path / 'manager.sock'}")
        await manager.start()
        async with gateway(tmp_path, Peer(info), manager=False) as (client, _):
            message = (await (await client.delete("/containers/stays?force=1")).json())["message"]
        await manager.stop(None)
        assert message == "the cluster has no leader: etcd has no quorum; start it"

    asyncio.run(scenario())


def test_info_shows_what_is_wrong_with_the_cluster(tmp_path: Path) -> None:
    """``docker info`` prints ``Swarm.Error`` and the top-level warnings, but not ``Swarm.Warnings``."""

    class Manager(Peer):
        async def ClusterInfo(self, *_: object) -> control.ClusterInfoResponse:
            return control.ClusterInfoResponse(
                no_leader_reason="etcd has no quorum", no_leader_advice="start it", warnings=["etcd is full"]
            )

    async def scenario() -> None:
        peer = Manager(NodeInfoResponse(node_id="node", error="this manager is not the leader"))
        async with gateway(tmp_path, peer, manager=True) as (client, _):
            info = await (await client.get("/info")).json()
        assert info["Swarm"]["Error"] == "the cluster has no leader: etcd has no quorum; start it"
        assert info["Warnings"] == ["WARNING: etcd is full"]

    asyncio.run(scenario())


def test_no_retry_is_invited_after_a_write(tmp_path: Path) -> None:
    """A failure before a write is 503. One after or during a write has an unknown outcome."""

    async def scenario() -> None:
        peer = Peer(NodeInfoResponse(node_id="node", session_connected=True))
        async with gateway(tmp_path, peer, manager=True) as (client, server):
            assert (await client.delete("/nodes/other")).status == 503
            body = {"Image": "box:1", "HostConfig": {"NetworkMode": "none"}}
            after = await client.post("/containers/create", json=body)
            assert (after.status, "unknown" in await after.text()) == (500, True)
            writing = asyncio.ensure_future(client.post("/secrets/create", json={"Name": "key", "Data": "eA=="}))
            await peer.is_writing.wait()
            await server.stop(None)
            during = await writing
            assert (during.status, "unknown" in await during.text()) == (500, True)

    asyncio.run(scenario())


@pytest.mark.parametrize(("state", "why"), [("ACTIVE", "it is starting"), ("LOCKED", "it is locked")])
def test_a_manager_that_does_not_listen_keeps_its_role(tmp_path: Path, state: str, why: str) -> None:
    """Nobody is told to run ``docker swarm init`` on a manager."""

    async def scenario() -> None:
        peer = Peer(
            NodeInfoResponse(
                node_id="node", role=NODE_ROLE_MANAGER, state=MembershipState.Value(f"MEMBERSHIP_STATE_{state}")
            )
        )
        async with gateway(tmp_path, peer, manager=False) as (client, _):
            for response in (await client.get("/services"), await client.post("/volumes/prune")):
                assert response.status == 503
                assert why in await response.text()
            swarm = (await (await client.get("/info")).json())["Swarm"]
            assert swarm["ControlAvailable"]
            assert why in swarm["Error"]
            assert "worker" not in (await client.get("/_ping")).headers["Swarm"]

    asyncio.run(scenario())

"""The manager's standard gRPC health service."""

import asyncio
import signal
from pathlib import Path

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from orch_manager.observability.health import CONTROL
from orch_rpc.channels import unix_channel
from support.manager.manager_cluster import ManagerNode, managers, until

pytestmark = pytest.mark.timeout(90)
SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING


async def query(node: ManagerNode, service: str) -> health_pb2.HealthCheckResponse.ServingStatus.ValueType:
    """Returns a manager's health status for a service."""
    async with unix_channel(node.socket) as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        response = await stub.Check(health_pb2.HealthCheckRequest(service=service), timeout=10)
        return response.status


@pytest.mark.long
def test_control_api_is_unhealthy_without_leader(tmp_path: Path) -> None:
    """After quorum is lost, the surviving manager is SERVING but its control API is not."""

    async def scenario() -> None:
        async with managers(tmp_path, 3) as cluster:
            for node in cluster.nodes:
                assert await query(node, "") == SERVING
                await until(lambda node=node: _serves(node), "it knows the leader")  # type: ignore[misc]
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await query(cluster.nodes[0], "nothing")
            assert caught.value.code() is grpc.StatusCode.NOT_FOUND
            async with unix_channel(cluster.nodes[0].socket) as channel:
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await channel.unary_unary("/grpc.health.v1.Health/List")(b"", timeout=10)
            assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED
            left, *lost = cluster.nodes
            for node in lost:
                await node.stop(signal.SIGKILL)

            async def refuses() -> bool:
                return await query(left, CONTROL) == NOT_SERVING

            await until(refuses, "the leader is reported missing")
            assert await query(left, "") == SERVING
            await lost[0].start()
            await until(lambda: _serves(left), "there is a leader again")

    asyncio.run(scenario())


async def _serves(node: ManagerNode) -> bool:
    return await query(node, CONTROL) == SERVING

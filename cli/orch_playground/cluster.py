"""Bootstraps a cluster from a playground's nodes, and queries its managers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine, Iterable
from typing import Any, Final

from orch_playground import daemon
from orch_playground.layout import NodeLayout
from orch_playground.processes import ProcessId
from orch_playground.record import PlaygroundRecord
from orch_proto import (
    ca_pb2,
    ca_pb2_grpc,
    control_pb2,
    control_pb2_grpc,
    daemon_pb2,
    daemon_pb2_grpc,
    objects_pb2,
    types_pb2,
)
from orch_rpc.channels import unix_channel
from orch_rpc.errors import OrchError, rpc_errors

_READY_TIMEOUT_S: Final = 40.0
_CALL_TIMEOUT_S: Final = 2.0
_POLL_S: Final = 0.02


async def wait_for_daemons(playground: PlaygroundRecord, nodes: Iterable[NodeLayout]) -> None:
    """Waits until the daemons of ``nodes`` respond.

    Raises:
        FailedPrecondition: A daemon exited or timed out.
    """
    daemons = playground.daemons
    await _run_concurrently(daemon.wait_until_responsive(node, daemons[node.hostname]) for node in nodes)


async def _run_concurrently(coroutines: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Runs coroutines concurrently. The first failure cancels the rest and is raised unwrapped."""
    try:
        async with asyncio.TaskGroup() as group:
            for coroutine in coroutines:
                group.create_task(coroutine)
    except BaseExceptionGroup as failures:
        raise failures.exceptions[0] from failures


async def bootstrap(playground: PlaygroundRecord) -> None:
    """Initialises a cluster on the first node, joins the others concurrently, and waits until all are ready.

    Raises:
        OrchError: A daemon exited or rejected a request, or the nodes were not ready in time.
    """
    daemons = playground.daemons
    first, *others = playground.layout.nodes
    await daemon.wait_until_responsive(first, daemons[first.hostname])
    await _init(first)
    if others:
        tokens = await _tokens(first)
        await _run_concurrently(
            _join(node, daemons[node.hostname], first, tokens.manager if playground.is_manager(node) else tokens.worker)
            for node in others
        )
    await _wait_until_ready(playground, first)


async def _init(node: NodeLayout) -> None:
    with rpc_errors("create the cluster"):
        async with unix_channel(node.daemon_socket) as channel:
            stub: daemon_pb2_grpc.DaemonAsyncStub = daemon_pb2_grpc.DaemonStub(channel)
            request = daemon_pb2.InitClusterRequest(advertise_address=str(node.address))
            await stub.InitCluster(request, timeout=_READY_TIMEOUT_S)


async def _join(node: NodeLayout, identity: ProcessId, first: NodeLayout, token: str) -> None:
    await daemon.wait_until_responsive(node, identity)
    request = daemon_pb2.JoinClusterRequest(
        remote_address=str(first.address), token=token, advertise_address=str(node.address)
    )
    with rpc_errors(f"join {node.hostname}"):
        async with unix_channel(node.daemon_socket) as channel:
            stub: daemon_pb2_grpc.DaemonAsyncStub = daemon_pb2_grpc.DaemonStub(channel)
            await stub.JoinCluster(request, timeout=_READY_TIMEOUT_S)


async def _tokens(node: NodeLayout) -> ca_pb2.JoinTokensResponse:
    with rpc_errors("read the join tokens"):
        async with unix_channel(node.manager_socket) as channel:
            stub: ca_pb2_grpc.CAAsyncStub = ca_pb2_grpc.CAStub(channel)
            return await stub.JoinTokens(ca_pb2.JoinTokensRequest(), timeout=_CALL_TIMEOUT_S)


async def list_nodes(node: NodeLayout) -> list[objects_pb2.Node]:
    """Lists the cluster's nodes through the manager on ``node``.

    Raises:
        OrchError: The manager does not respond.
    """
    return [item.node for item in await _list(node, types_pb2.OBJECT_KIND_NODE)]


async def _list(node: NodeLayout, kind: types_pb2.ObjectKind.ValueType) -> list[objects_pb2.Object]:
    with rpc_errors(f"query the manager on {node.hostname}"):
        async with unix_channel(node.manager_socket) as channel:
            stub: control_pb2_grpc.ControlAsyncStub = control_pb2_grpc.ControlStub(channel)
            response = await stub.List(control_pb2.ListRequest(kind=kind), timeout=_CALL_TIMEOUT_S)
            return list(response.objects)


async def _info(node: NodeLayout) -> control_pb2.ClusterInfoResponse:
    with rpc_errors(f"query the manager on {node.hostname}"):
        async with unix_channel(node.manager_socket) as channel:
            stub: control_pb2_grpc.ControlAsyncStub = control_pb2_grpc.ControlStub(channel)
            return await stub.ClusterInfo(control_pb2.ClusterInfoRequest(), timeout=_CALL_TIMEOUT_S)


async def _wait_until_ready(playground: PlaygroundRecord, manager: NodeLayout) -> None:
    deadline = time.monotonic() + _READY_TIMEOUT_S
    why = "no node has registered"
    while time.monotonic() < deadline:
        try:
            state = await _info(manager)
        except OrchError as error:
            why = str(error)
        else:
            ready = state.nodes_by_state["ready"] + state.nodes_by_state["unhealthy"]
            managers = sum(member.reachable and not member.learner for member in state.members)
            if ready >= playground.layout.node_count and managers >= playground.managers:
                return
            why = f"{ready}/{playground.layout.node_count} nodes ready, {managers}/{playground.managers} managers"
        await asyncio.sleep(_POLL_S)
    raise daemon.start_error(manager, f"timed out after {_READY_TIMEOUT_S:g} s: {why}")


async def find_responsive_manager(playground: PlaygroundRecord) -> tuple[NodeLayout, list[objects_pb2.Node]] | None:
    """Returns the first manager that can list the cluster's nodes, together with that list.

    Returns None if no manager can, for example because quorum is lost.
    """

    async def query(node: NodeLayout) -> list[objects_pb2.Node]:
        return await list_nodes(node) if node.manager_socket.exists() else []

    responses = await asyncio.gather(*(query(node) for node in playground.layout.nodes), return_exceptions=True)
    for node, response in zip(playground.layout.nodes, responses, strict=True):
        if isinstance(response, list) and response:
            return node, response
        if isinstance(response, BaseException) and not isinstance(response, OrchError):
            raise response
    return None

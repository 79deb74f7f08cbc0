"""Bootstraps a cluster from a playground's nodes, and queries its managers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine, Iterable
from typing import Any, Final

from orch import Client, Datastore, FailedPrecondition, OrchError, Unavailable, connect, connect_daemon
from orch_model.cluster_settings import ACME_OFF
from orch_playground import daemon, disk, etcd
from orch_playground.layout import NodeLayout
from orch_playground.processes import ProcessId
from orch_playground.record import PlaygroundRecord, name_option
from orch_proto import (
    objects_pb2,
)
from orch_proto.specs_pb2 import ClusterSpec, IngressConfig
from orch_support.cancellation import TaskGroup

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
        async with TaskGroup() as group:
            for coroutine in coroutines:
                group.create_task(coroutine)
    except BaseExceptionGroup as failures:
        raise failures.exceptions[0] from failures


async def wait_for_etcd(playground: PlaygroundRecord) -> None:
    """Waits until every member of a new etcd has a leader.

    Raises:
        FailedPrecondition: A member exited or timed out.
    """
    layout = playground.layout
    await wait_for_daemons(playground, layout.etcd_members)
    deadline = time.monotonic() + _READY_TIMEOUT_S
    for member in layout.etcd_members:
        while (state := await asyncio.to_thread(etcd.state, layout, member)) not in {etcd.LEADER, etcd.FOLLOWER}:
            if time.monotonic() > deadline:
                raise daemon.start_error(member, f"timed out after {_READY_TIMEOUT_S:g} s: {state}")
            await asyncio.sleep(_POLL_S)
        disk.sync(member)  # etcd does not sync the certificate that it generates for its peers


async def bootstrap(playground: PlaygroundRecord, *, on_etcd: bool) -> None:
    """Initialises a cluster on the first node, joins the others concurrently, and waits until all are ready.

    Raises:
        OrchError: A daemon exited or rejected a request, or the nodes were not ready in time.
    """
    daemons = playground.daemons
    first, *others = playground.layout.nodes
    await daemon.wait_until_responsive(first, daemons[first.hostname])
    async with connect_daemon(str(first.manager_socket)) as node:
        spec = etcd.datastore_spec(playground.layout)
        datastore = Datastore(spec.endpoints, spec.ca_file, spec.cert_file, spec.key_file) if on_etcd else None
        settings = ClusterSpec(ingress=IngressConfig(acme_directory=ACME_OFF))
        await node.init(settings, advertise_address=str(first.address), datastore=datastore)
    async with connect(str(first.manager_socket)) as client:
        tokens = await client.cluster.join_tokens()
        await _run_concurrently(
            _join(node, daemons[node.hostname], first, tokens.manager if playground.is_manager(node) else tokens.worker)
            for node in others
        )
        await _wait_until_ready(playground, first, client)


async def add_worker(playground: PlaygroundRecord, node: NodeLayout, manager: NodeLayout) -> None:
    """Joins a node through a manager, and waits until it is ready. Other nodes may be down. Raises as `bootstrap`."""
    async with connect(str(manager.manager_socket)) as client:
        tokens = await client.cluster.join_tokens()
        await _join(node, playground.daemons[node.hostname], manager, tokens.worker)
        deadline = time.monotonic() + _READY_TIMEOUT_S
        while not await _is_ready(node, client):
            if time.monotonic() > deadline:
                raise daemon.start_error(node, f"it was not ready within {_READY_TIMEOUT_S:g} s")
            await asyncio.sleep(_POLL_S)


async def _is_ready(node: NodeLayout, client: Client) -> bool:
    return any(
        each.description.hostname == node.hostname and each.status.state == objects_pb2.NODE_STATE_READY
        for each in await client.nodes.list()
    )


def no_manager_error(name: str, further_advice: str = "") -> FailedPrecondition:
    """Returns the error for a playground in which no manager responds."""
    advice = f"check it with: orch playground status{name_option(name)}{further_advice}"
    return FailedPrecondition(f"cannot find a manager in playground {name}", "no manager responds", advice)


async def _join(node: NodeLayout, identity: ProcessId, first: NodeLayout, token: str) -> None:
    await daemon.wait_until_responsive(node, identity)
    async with connect_daemon(str(node.manager_socket)) as joining:
        await joining.join(str(first.address), token, advertise_address=str(node.address))


async def list_nodes(node: NodeLayout) -> list[objects_pb2.Node]:
    """Lists the cluster's nodes through the manager on ``node``.

    Raises:
        OrchError: The manager does not respond.
    """
    try:
        async with asyncio.timeout(_CALL_TIMEOUT_S), connect(str(node.manager_socket)) as client:
            return await client.nodes.list()
    except TimeoutError as error:
        raise Unavailable(f"cannot query the manager on {node.hostname}", "it does not respond") from error


async def _wait_until_ready(playground: PlaygroundRecord, manager: NodeLayout, client: Client) -> None:
    deadline = time.monotonic() + _READY_TIMEOUT_S
    why = "no node has registered"
    while time.monotonic() < deadline:
        try:
            state = await client.cluster.info(timeout_s=_CALL_TIMEOUT_S)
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

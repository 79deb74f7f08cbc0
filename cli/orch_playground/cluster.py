"""Bootstraps a cluster from a playground's nodes, and queries its managers."""

import asyncio
from collections.abc import AsyncIterator, Coroutine, Iterable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final

from orch import (
    Client,
    Daemon,
    ExternalDatastore,
    FailedPrecondition,
    Notice,
    OrchError,
    OutcomeUnknown,
    Unavailable,
    connect,
    connect_daemon,
)
from orch_model.cluster_settings import ACME_OFF
from orch_playground import daemon, disk, etcd, power
from orch_playground.layout import NodeLayout
from orch_playground.record import PlaygroundRecord, name_option
from orch_proto import (
    objects_pb2,
)
from orch_proto.specs_pb2 import ClusterSpec, IngressConfig
from orch_support.cancellation import TaskGroup

_CALL_TIMEOUT_S: Final = 2.0
_JOIN_ATTEMPTS: Final = 3


async def wait_for_daemons(playground: PlaygroundRecord, nodes: Iterable[NodeLayout]) -> None:
    """Waits until the daemon on each of the given playground nodes responds.

    Raises:
        FailedPrecondition: A daemon exited.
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
    """Waits until every member of a playground's new etcd cluster has a leader. Returns at once without etcd.

    Raises:
        FailedPrecondition: A member exited.
    """
    layout = playground.layout

    async def find_obstacle(member: NodeLayout) -> str:
        state = await asyncio.to_thread(etcd.state, layout, member)
        return "" if state in {etcd.LEADER, etcd.FOLLOWER} else state

    async with daemon.while_alive(_daemons(playground, layout.etcd_members)):
        await wait_for_daemons(playground, layout.etcd_members)
        for member in layout.etcd_members:
            await daemon.wait_for(member.hostname, partial(find_obstacle, member))
            # etcd does not sync the certificate that it generates for its peers, so a simulated power cut would lose
            # it.
            disk.sync(member)


async def bootstrap(playground: PlaygroundRecord, *, on_etcd: bool) -> None:
    """Initialises a cluster on the first node, joins the others concurrently, and waits until all are ready.

    Raises:
        OrchError: A daemon or a manager exited, or a request was rejected.
    """
    first, *others = playground.layout.nodes
    processes = _daemons(playground, playground.layout.hosts)

    async def join(node: NodeLayout) -> None:
        await _join(playground, node, first)
        if playground.is_manager(node):
            processes.update(_manager_of(node))

    async with daemon.while_alive(processes):
        await wait_for_daemons(playground, [first])
        async with _connect_daemon(first) as node:
            spec = etcd.datastore_spec(playground.layout)
            datastore = (
                ExternalDatastore(spec.endpoints, spec.ca_file, spec.cert_file, spec.key_file) if on_etcd else None
            )
            settings = ClusterSpec(ingress=IngressConfig(acme_directory=ACME_OFF))
            await node.init(settings, advertise_address=str(first.address), datastore=datastore)
        processes.update(_manager_of(first))
        await _run_concurrently(map(join, others))
        async with connect(str(first.manager_socket)) as client:
            await daemon.wait_for("the cluster", partial(_missing_members, playground, client))


async def add_worker(playground: PlaygroundRecord, node: NodeLayout, manager: NodeLayout) -> None:
    """Joins a playground node to the cluster as a worker through `manager`, and waits until the node is ready.

    Other nodes may be down meanwhile.

    Raises:
        OrchError: The node's daemon or the manager exited, or a request was rejected.
    """

    async def find_obstacle() -> str:
        for each in await list_nodes(manager):
            if each.description.hostname == node.hostname and each.status.state == objects_pb2.NODE_STATE_READY:
                return ""
        return "it has joined, but is not ready yet"

    async with daemon.while_alive(_daemons(playground, [node]) | _manager_of(manager)):
        await _join(playground, node, manager)
        await daemon.wait_for(node.hostname, find_obstacle)


def _daemons(playground: PlaygroundRecord, nodes: Iterable[NodeLayout]) -> daemon.Processes:
    daemons = playground.daemons
    return {(node, "daemon"): daemons[node.hostname] for node in nodes}


def _manager_of(node: NodeLayout) -> daemon.Processes:
    running = power.processes_of_part(node, "manager")
    if not running:
        raise daemon.start_error(node, "its manager exited")
    return {(node, "manager"): running[0]}


@asynccontextmanager
async def _connect_daemon(node: NodeLayout) -> AsyncIterator[Daemon]:
    """Connects to a starting node's daemon, and adds the node's name to its notices and failures."""

    def report(notice: Notice) -> None:
        daemon.report(f"{node.hostname}: {notice.what}")

    try:
        async with connect_daemon(str(node.manager_socket), on_notice=report) as connected:
            yield connected
    except FailedPrecondition as error:
        # Replace the daemon's advice, which does not apply because a playground that fails to start is removed.
        raise daemon.start_error(node, error.why or error.what) from error


def no_manager_error(name: str, further_advice: str = "") -> FailedPrecondition:
    """Returns the error for a playground in which no manager responds."""
    advice = f"check it with: orch playground status{name_option(name)}{further_advice}"
    return FailedPrecondition(f"cannot find a manager in playground {name}", "no manager responds", advice)


async def _join(playground: PlaygroundRecord, node: NodeLayout, manager: NodeLayout) -> None:
    """Joins a playground node to the cluster with a join token from `manager`, retrying a few times.

    The node cannot tell a slow manager on another node from a dead one, so it may give up. The attempt is then repeated
    once the manager responds again.
    """
    token = ""

    async def fetch_token() -> str:
        nonlocal token
        async with connect(str(manager.manager_socket)) as client:
            tokens = await client.cluster.join_tokens()
        token = tokens.manager if playground.is_manager(node) else tokens.worker
        return ""

    for attempt in range(1, _JOIN_ATTEMPTS + 1):
        await wait_for_daemons(playground, [node])
        await daemon.wait_for(f"the manager on {manager.hostname}", fetch_token)
        try:
            async with _connect_daemon(node) as joining:
                if not (await joining.info()).cluster_id:
                    await joining.join(str(manager.address), token, advertise_address=str(node.address))
                return
        except Unavailable, OutcomeUnknown:
            if attempt == _JOIN_ATTEMPTS:
                raise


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


async def _missing_members(playground: PlaygroundRecord, client: Client) -> str:
    """Returns a progress message such as "2/3 nodes ready, 1/3 managers", or "" once the whole cluster is ready."""
    state = await client.cluster.info()
    ready = state.nodes_by_state["ready"] + state.nodes_by_state["unhealthy"]
    managers = sum(member.reachable and not member.learner for member in state.members)
    if ready >= playground.layout.node_count and managers >= playground.managers:
        return ""
    return f"{ready}/{playground.layout.node_count} nodes ready, {managers}/{playground.managers} managers"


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

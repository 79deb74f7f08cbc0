"""Creates the components that prepare tasks and keep their state."""

from collections.abc import Awaitable, Callable

from orch_agent.assignments import AssignedObjects
from orch_agent.daemon.options import DaemonOptions
from orch_agent.daemon.parts.image_jobs import ImageJobs
from orch_agent.daemon.parts.network import NodeNetwork
from orch_agent.daemon.parts.stores import NodeStores
from orch_agent.gateway.activation import GatewayActivator
from orch_agent.gateway.task_sockets import TaskSockets
from orch_agent.host.cdi import CdiSpecifications
from orch_agent.host.membership import NodeMembership
from orch_agent.runtime import Runtime
from orch_agent.task.context import TaskContext
from orch_agent.task.finished_jobs import FinishedJobs
from orch_agent.task.images import TaskImages
from orch_agent.task.leases import NodeLeases
from orch_agent.task.mounting import TaskMounter
from orch_agent.task.networks import TaskNetworks
from orch_agent.task.policy import TaskPolicy
from orch_agent.task.preparation import TaskPreparer
from orch_agent.task.storage import TaskStorage
from orch_agent.worker.worker import Worker
from orch_model.templates.placeholders import NodeFacts
from orch_proto.types_pb2 import TaskStatus


def create_task_context(
    membership: NodeMembership,
    options: DaemonOptions,
    *,
    stores: NodeStores,
    network: NodeNetwork,
    image_jobs: ImageJobs,
    runtime: Runtime,
    gateway: GatewayActivator,
    node: Callable[[], NodeFacts],
    assigned: Callable[[], AssignedObjects],
    worker: Callable[[], Worker],
    report: Callable[[str, TaskStatus], None],
    check_pool: Callable[[], Awaitable[bool]],
) -> tuple[TaskContext, NodeLeases]:
    """Creates the `TaskContext`, the components that all task controllers share, and the node's volume leases.

    `worker` is a function because the worker is created later, from this context.
    """
    images = TaskImages(stores.images, stores.containers, assigned, image_jobs.pulls.pull, image_jobs.peers.fetch)
    daemon_dirs = (str(options.state_dir), str(options.run_dir), str(stores.volumes.pool.path))
    policy = TaskPolicy(node, stores.records, options.deny, daemon_dirs, options.userns)
    storage = TaskStorage(
        node=node,
        assigned=assigned,
        snapshots=stores.snapshots,
        volumes=stores.volumes,
        containers=stores.containers,
        mount_points=stores.mount_points,
        mounting_tasks=stores.in_use.used_by,
        logs=stores.logs,
    )
    mounter = TaskMounter(
        node=node,
        images=images,
        snapshots=stores.snapshots,
        mount_points=stores.mount_points,
        policy=policy,
    )
    preparer = TaskPreparer(
        node=node,
        assigned=assigned,
        images=images,
        networks=TaskNetworks(network.link, network.sync.attach, assigned, options.namespaces_dir),
        storage=storage,
        mounter=mounter,
        policy=policy,
        records=stores.records,
        sockets=TaskSockets(gateway, stores.records.directory),
        # A rootless node cannot create devices, or tell root's files from those of other users.
        cdi=CdiSpecifications(() if options.is_rootless else options.cdi_dirs),
        host_gateway=membership.host,
    )
    leases = NodeLeases(
        options.state_dir / "volumes" / ".leased",
        options.run_dir / "leases.json",
        network.link,
        controllers=lambda: worker().controllers.values(),  # noqa: PLW0108 -- the worker is created later
        named_volumes=stores.in_use.named_volumes,
        adopted=lambda: worker().wait_until_adopted(),
        check_pool=check_pool,
    )
    context = TaskContext(
        node_id=membership.node_id,
        runtime=runtime,
        preparer=preparer,
        storage=storage,
        records=stores.records,
        finished_jobs=FinishedJobs(options.state_dir / "finished-jobs"),
        report=report,
        leases=leases,
        open_layers=stores.containers.open_layers,
    )
    return context, leases

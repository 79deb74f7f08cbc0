"""A simulated cluster with a database on a local volume."""

import asyncio
from collections.abc import Awaitable, Callable

from orch_manager.state import task_states
from orch_manager.state.volumes.copies import copies_of, replica_names
from orch_proto.control_pb2 import Spec, UpdateRequest
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import NodeAvailability, NodeSpec, ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, OBJECT_KIND_NODE
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.node_harness import running_cluster
from support.simulation.virtual_time import run


def simulated(scenario: Callable[[SimulatedCluster], Awaitable[None]]) -> Callable[[], None]:
    """Runs a test on three nodes. The data of shop_db is on node2, which is the scheduler's last choice."""

    async def whole() -> None:
        cluster = await running_cluster(1, stack(database(on="node2")), nodes=3)
        await deploy(cluster, database())
        await scenario(cluster)
        await cluster.finish()

    return lambda: run(whole())


def database(name: str = "db", replicas: int = 1, *, volume: str = "data", on: str = "") -> ServiceSpec:
    spec = service(name, replicas)
    spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source=volume, target="/data")
    if on:
        spec.task.placement.constraints.append(f"node.id=={on}")
    return spec


async def deploy(cluster: SimulatedCluster, *services: ServiceSpec) -> None:
    await cluster.apply(stack(*services))
    await asyncio.sleep(1)
    await cluster.converge()


def tasks(cluster: SimulatedCluster, name: str = "db") -> list[Task]:
    found = [task for task in cluster.store.all(Task) if task.service_name == f"shop_{name}"]
    return sorted(filter(task_states.should_run, found), key=lambda task: task.slot)


def places(cluster: SimulatedCluster, name: str = "db") -> list[str]:
    return [task.node_id for task in tasks(cluster, name)]


def copies(cluster: SimulatedCluster, volume: str = "data") -> dict[str, tuple[int, list[str]]]:
    return {copy.node_id: (copy.state, replica_names(copy.replicas)) for copy in copies_of(cluster.store, volume)}


async def set_node2(cluster: SimulatedCluster, availability: str, *, force: bool = False) -> list[str]:
    spec = NodeSpec(availability=NodeAvailability.Value(f"NODE_AVAILABILITY_{availability}"))
    request = UpdateRequest(kind=OBJECT_KIND_NODE, id="node2", spec=Spec(node=spec), force=force)
    _, warnings = await cluster.manager.control.objects.update(request)
    await asyncio.sleep(5)
    return warnings

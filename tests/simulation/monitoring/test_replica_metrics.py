"""The metrics behind the alert on missing replicas."""

import asyncio

from prometheus_client import CollectorRegistry

from orch_manager.clock import SystemClock
from orch_manager.observability.object_metrics import ObjectCollector
from orch_manager.state import task_states
from orch_manager.state.census import Census
from orch_proto.types_pb2 import RestartCondition
from support.simulation.cluster import SimulatedCluster
from support.simulation.container_harness import run, set_state
from support.simulation.volume_harness import database, deploy, simulated


def replicas(cluster: SimulatedCluster, name: str) -> tuple[float, ...]:
    """Returns a service's desired and running replicas."""
    registry = CollectorRegistry()
    registry.register(ObjectCollector(cluster.store, Census(cluster.store), SystemClock()))
    samples = [sample for family in registry.collect() for sample in family.samples]
    values = {sample.name: sample.value for sample in samples if sample.labels.get("service") == name}
    return tuple(values[f"orch_service_replicas_{kind}"] for kind in ("desired", "running"))


@simulated
async def test_a_stopped_container_is_not_missing(cluster: SimulatedCluster) -> None:
    """`docker stop` must not page anyone."""
    task = await run(cluster)
    assert replicas(cluster, "shop_box") == (1, 1)
    await set_state(cluster, task, task_states.SHUTDOWN)
    assert replicas(cluster, "shop_box") == (0, 0)


@simulated
async def test_a_one_shot_service_is_missing_only_if_it_failed(cluster: SimulatedCluster) -> None:
    """A migration with `restart: "no"` has done its work when it exits with code 0."""
    endings = {"good": task_states.COMPLETE, "bad": task_states.FAILED}
    specs = [database(name, volume=name) for name in endings]
    for spec in specs:
        spec.task.restart.condition = RestartCondition.RESTART_CONDITION_NONE
    await deploy(cluster, *specs)
    for agent in cluster.agents:
        for name, state in endings.items():
            agent.end_programs(state, service_name=f"shop_{name}")
    await asyncio.sleep(60)
    assert (replicas(cluster, "shop_good"), replicas(cluster, "shop_bad")) == ((0, 0), (1, 0))

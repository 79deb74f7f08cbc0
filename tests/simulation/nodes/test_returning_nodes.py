"""A node that was down keeps the tasks that could not move, in virtual time."""

import asyncio

import pytest

from orch_manager.state import task_states
from orch_manager.state.volumes.copies import STALE
from orch_manager.store.transaction import Transaction
from orch_proto import defaults
from orch_proto.control_pb2 import CreateRequest, Spec
from orch_proto.objects_pb2 import Task, VolumeCopy
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, RESTART_CONDITION_NONE
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.node_harness import DOWN_S, ids, is_down, running_cluster
from support.simulation.virtual_time import run


def pinned(by: str, replicas: int = 2) -> ServiceSpec:
    spec = service("db", replicas, memory_mib=800 if by == "memory" else 0)
    if by == "volume":
        spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="data", target="/data")
    elif by == "constraint":
        spec.task.placement.constraints.append("node.id==node0")
    elif by == "global":
        getattr(spec.mode, "global").SetInParent()
    return spec


async def lose_first_node(cluster: SimulatedCluster) -> set[str]:
    """Returns the tasks that the node runs."""
    cluster.agents[0].connected = False
    await asyncio.sleep(DOWN_S + 10)
    assert is_down(cluster)
    assert cluster.agents[0].running()
    return set(cluster.agents[0].running())


async def bring_back(cluster: SimulatedCluster) -> set[str]:
    """Returns the tasks that the node runs in the end."""
    cluster.agents[0].connected = True
    await asyncio.sleep(30)
    assert not cluster.invariants.broken
    return set(cluster.agents[0].running())


@pytest.mark.parametrize(
    ("by", "replicas"),
    [
        *((by, 2) for by in ("volume", "constraint", "global", "memory")),
        pytest.param("constraint", defaults.TRANSACTION_CHANGES, marks=pytest.mark.long),
    ],
)
def test_tasks_that_could_not_move_are_kept(by: str, replicas: int) -> None:
    """The same tasks run after the outage, and their replacements are gone."""

    async def scenario() -> None:
        cluster = await running_cluster(1, stack(pinned(by, replicas)))
        before = ids(cluster.store.all(Task))
        assert await lose_first_node(cluster) == await bring_back(cluster)
        await cluster.converge()
        assert ids(cluster.store.all(Task)) == before
        await cluster.finish()

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("change", ["update", "scale", "move", "crash"])
def test_changes_during_the_outage_apply(change: str) -> None:
    """A task is not kept if it is outdated, surplus, running elsewhere or no longer running."""

    async def scenario() -> None:
        spec = pinned("constraint", 1)
        cluster = await running_cluster(2, stack(spec))
        lost = await lose_first_node(cluster)
        if change == "update":
            spec.task.container.env.append("VERSION=2")
        elif change == "scale":
            spec.mode.replicated.replicas = 0
        elif change == "move":
            del spec.task.placement.constraints[:]
        else:
            cluster.agents[0].stop()
        await cluster.apply(stack(spec))
        await asyncio.sleep(10)
        assert lost.isdisjoint(await bring_back(cluster))
        await cluster.converge()
        await cluster.finish()

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("change", ["locked", "stale"])
def test_a_task_is_not_kept_on_a_copy_that_was_taken_from_it(change: str) -> None:
    """A move or a restore during the outage stops the task, although its replacement has no node yet."""

    async def scenario() -> None:
        spec = pinned("volume", 1)
        spec.task.placement.constraints.append("node.id==node0")
        cluster = await running_cluster(4, stack(spec))
        lost = await lose_first_node(cluster)

        def write(transaction: Transaction) -> None:
            copy = transaction.edit(VolumeCopy, "node0/data")
            if change == "locked":
                copy.lock.operation_id = "import"
            else:
                copy.state = STALE
            transaction.update(copy)

        await cluster.store.update(write, reason=change)
        await cluster.manager.registry.register("node0", cluster.agents[0].description, "", 0, list(lost))
        assert lost.isdisjoint(ids(filter(task_states.should_run, cluster.store.all(Task))))
        await cluster.finish()

    run(scenario())


@pytest.mark.slow
def test_a_standalone_container_is_kept() -> None:
    """A container with ``--rm`` and no restart policy survives an outage of its node."""

    async def scenario() -> None:
        cluster = await running_cluster(3, stack(service("web", 0)))
        spec = ServiceSpec(standalone_state=task_states.RUNNING)
        spec.annotations.name, spec.task.container.image = "once", "once:1"
        spec.task.standalone.auto_remove, spec.mode.replicated.replicas = True, 1
        spec.task.restart.condition = RESTART_CONDITION_NONE
        spec.task.placement.constraints.append("node.id==node0")
        await cluster.manager.control.objects.create(CreateRequest(spec=Spec(service=spec)))
        await asyncio.sleep(10)
        assert await lose_first_node(cluster) == await bring_back(cluster)
        await cluster.finish()

    run(scenario())


@pytest.mark.slow
def test_a_paused_update_does_not_reach_a_returning_node() -> None:
    """A short outage does not replace a working task with the revision that has failed in another slot."""

    async def scenario() -> None:
        spec = pinned("volume", 2)
        spec.update.parallelism, spec.update.max_failure_ratio = 1, 0
        cluster = await running_cluster(5, stack(spec))
        cluster.behaviour.broken_env = "BROKEN=1"
        spec.task.container.env.append("BROKEN=1")
        await cluster.apply(stack(spec))
        await asyncio.sleep(10)
        (agent,) = (agent for agent in cluster.agents if agent.running())
        before, agent.connected = agent.running(), False
        await asyncio.sleep(DOWN_S + 10)
        agent.connected = True
        await asyncio.sleep(30)
        assert agent.running() == before
        assert not cluster.invariants.broken
        await cluster.finish()

    run(scenario())

"""A standalone container stays on the node that has its files."""

from __future__ import annotations

import asyncio

import pytest

from orch_manager.control.volume_transfers.planning import Plan, check_target
from orch_manager.state import task_states
from orch_manager.store.transaction import Transaction
from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import Cluster, Node, Service, Task
from orch_proto.types_pb2 import TaskState
from orch_rpc.errors import FailedPrecondition
from simulation.cluster import SimulatedCluster
from simulation.test_volume_affinity import database, simulated, tasks


async def run(cluster: SimulatedCluster, *, with_volume: bool = False) -> Task:
    """Starts the container `box` on any node of a cluster that keeps no history."""

    def forget_history(transaction: Transaction) -> None:
        edited = transaction.edit(Cluster, transaction.all(Cluster)[0].id)
        edited.spec.orchestration.task_history_limit = 0
        transaction.update(edited)

    await cluster.store.update(forget_history, reason="test")
    spec = database("box", volume="own")
    spec.task.ClearField("networks")
    if not with_volume:
        spec.task.container.ClearField("mounts")
    spec.task.standalone.SetInParent()
    spec.standalone_state = task_states.RUNNING
    await cluster.manager.control._objects.create(control.CreateRequest(spec=control.Spec(service=spec)))
    await asyncio.sleep(5)
    (task,) = tasks(cluster, "box")
    return task


async def set_state(cluster: SimulatedCluster, task: Task, state: TaskState.ValueType) -> None:
    def edit(transaction: Transaction) -> None:
        edited = transaction.edit(Service, task.service_id)
        edited.spec.standalone_state = state
        edited.spec.task.force_update += state == task_states.RUNNING
        transaction.update(edited)

    await cluster.store.update(edit, reason="test")
    await asyncio.sleep(20)


@simulated
async def test_a_container_waits_for_its_node(cluster: SimulatedCluster) -> None:
    """The node has a task of it at all times, because it would otherwise delete the files."""
    first = await run(cluster)
    cluster.stop_checking()
    next(agent for agent in cluster.agents if agent.node_id == first.node_id).connected = False
    await asyncio.sleep(600)
    await cluster.store.update(lambda transaction: transaction.delete(Node, first.node_id), reason="test")
    await asyncio.sleep(5)
    runs = cluster.store.find(Task, service_id=first.service_id)
    assert {(task.node_id, task.status.state) for task in runs} == {
        (first.node_id, task_states.ORPHANED),
        ("", task_states.PENDING),
    }
    (waiting,) = filter(task_states.should_run, runs)
    assert "its node was removed" in waiting.status.message


@simulated
async def test_a_stopped_container_prevents_a_move_of_its_volume(cluster: SimulatedCluster) -> None:
    first = await run(cluster, with_volume=True)
    await set_state(cluster, first, task_states.SHUTDOWN)
    other = next(node.id for node in cluster.store.all(Node) if node.id != first.node_id)
    with pytest.raises(FailedPrecondition, match="box cannot run on"):
        check_target(cluster.store, Plan("cannot move", ("own",), first.node_id, other, force=True))
    await set_state(cluster, first, task_states.RUNNING)
    assert [task.node_id for task in tasks(cluster, "box")] == [first.node_id]

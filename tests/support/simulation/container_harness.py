"""Runs standalone containers on a simulated cluster."""

import asyncio

from orch_manager.state import task_states
from orch_manager.store.transaction import Transaction
from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import Cluster, Service, Task
from orch_proto.types_pb2 import TaskState
from support.simulation.cluster import SimulatedCluster
from support.simulation.volume_harness import database, tasks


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
    await cluster.manager.control.objects.create(control.CreateRequest(spec=control.Spec(service=spec)))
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

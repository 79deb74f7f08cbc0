"""A volume that is on record, but missing from its node's disk."""

import asyncio

from orch_manager.state import task_states
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.operations import locks
from orch_manager.volumes.operations.planning import Plan
from orch_proto.objects_pb2 import Operation, Task
from support.simulation.cluster import SimulatedCluster
from support.simulation.operation_harness import manual_operation
from support.simulation.volume_harness import simulated, tasks


@simulated
async def test_a_restore_ends_the_backoff_of_rejected_tasks(cluster: SimulatedCluster) -> None:
    """The node has rejected them throughout the restore, so their next attempt would be minutes away."""

    def reject(transaction: Transaction) -> None:
        task = transaction.edit(Task, tasks(cluster)[0].id)
        task.not_before_unix_ms = transaction.now_unix_ms + 300_000
        task.desired_state = task_states.READY
        task.status.state = task_states.REJECTED
        transaction.update(task)

    await cluster.store.update(reject, reason="test")
    plan = Plan("cannot restore", ("data",), "node2", "node2", kind=Operation.KIND_RESTORE, force=True)
    async with manual_operation(cluster, "data") as operation:
        await operation.take(plan)
        await operation.write(locks.switch, plan)
    await asyncio.sleep(5)
    assert [task.status.state for task in tasks(cluster)] == [task_states.RUNNING]

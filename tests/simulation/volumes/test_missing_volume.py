"""A volume that is on record, but missing from its node's disk."""

from __future__ import annotations

import asyncio

from orch_manager.state import task_states
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.operations.planning import Plan
from orch_proto.objects_pb2 import Task
from support.simulation.cluster import SimulatedCluster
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
    volume_locks = cluster.manager.control.transfers.volume_locks
    plan = Plan("cannot restore", ("data",), "node2", "node2", force=True, is_import=True)
    with volume_locks.operation() as operation_id:
        await volume_locks.take(plan, operation_id)
        await volume_locks.switch(plan, operation_id, is_source_empty=False)
    await asyncio.sleep(5)
    assert [task.status.state for task in tasks(cluster)] == [task_states.RUNNING]

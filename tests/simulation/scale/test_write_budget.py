"""The limit on writes that a node causes."""

import pytest

from orch_manager.dispatcher import task_statuses
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import TaskStatusUpdate
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TASK_STATE_FAILED, PortStatus, TaskStatus
from orch_rpc.errors import FailedPrecondition
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.virtual_time import run


def test_repeated_statuses_are_throttled() -> None:
    """A node that rewrites a status is held to its rate. Progress and other nodes are not delayed."""

    async def scenario() -> None:
        cluster = SimulatedCluster(7, nodes=1)
        await cluster.start()
        await cluster.apply(stack(service("web", 1)))
        await cluster.converge()
        (task,) = cluster.store.all(Task)
        budget, now_s = cluster.manager.registry.budget, cluster.manager.registry.clock.monotonic_s
        update = TaskStatusUpdate(task_id=task.id, status=task.status)
        update.status.message = "x" * defaults.NODE_WRITE_BYTES_PER_SECOND
        started_s = now_s()
        for _ in range(defaults.NODE_WRITE_BURST_BYTES // defaults.NODE_WRITE_BYTES_PER_SECOND + 20):
            await budget.admit_statuses(task.node_id, [], [update])
        throttled_s = now_s()
        assert throttled_s - started_s >= 19
        await budget.admit_statuses("another", [], [update])
        update.status.state = TASK_STATE_FAILED
        await budget.admit_statuses(task.node_id, [], [update])
        assert now_s() == throttled_s
        await cluster.finish()

    run(scenario())


def test_a_stored_status_is_small() -> None:
    """Progress is free, so a node must not be able to fill the store with it."""

    async def scenario() -> None:
        cluster = SimulatedCluster(7, nodes=1)
        await cluster.start()
        await cluster.apply(stack(service("web", 1)))
        await cluster.converge()
        (task,) = cluster.store.all(Task)
        text = "é" * 50_000
        status = TaskStatus(state=TASK_STATE_FAILED, message=text, error=text, notice=text)
        status.health.last_output = status.limits.error = text
        status.ports.extend([PortStatus(host_ip="x" * 128)] * 1000)
        updates = [TaskStatusUpdate(task_id=task.id, status=status)]
        await cluster.store.update(lambda change: task_statuses.apply(change, task.node_id, updates), reason="test")
        stored = (cluster.store.get(Task, task.id) or task).status
        assert stored.error.startswith("é")
        assert stored.ByteSize() < 32 * 1024
        await cluster.finish()

    run(scenario())


def test_a_node_cannot_flood_the_store_with_shutdowns() -> None:
    """Each call may rewrite the records of all its volumes."""

    async def scenario() -> None:
        cluster = SimulatedCluster(7, nodes=1)
        await cluster.start()
        await cluster.apply(stack(service("web", 1)))
        await cluster.converge()
        now_s = cluster.manager.registry.clock.monotonic_s
        started_s = now_s()
        for _ in range(1000):
            with pytest.raises(FailedPrecondition):
                await cluster.manager.control.transfers.send_last_snapshots("node0")
        assert now_s() - started_s > 60
        await cluster.finish()

    run(scenario())

"""A standalone container stays on the node that has its files."""

import asyncio

import pytest

from orch_manager.dispatcher.assignments import NodeAssignments
from orch_manager.state import task_states
from orch_manager.volumes.operations.planning import Plan, check_target
from orch_proto.control_pb2 import RemoveRequest
from orch_proto.objects_pb2 import Node, Operation, RemovedContainers, Task
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE
from orch_rpc.errors import FailedPrecondition
from support.simulation.cluster import SimulatedCluster
from support.simulation.container_harness import run, set_state
from support.simulation.volume_harness import simulated, tasks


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
        check_target(cluster.store, Plan("cannot move", ("own",), first.node_id, other, kind=Operation.KIND_MOVE))
    await set_state(cluster, first, task_states.RUNNING)
    assert [task.node_id for task in tasks(cluster, "box")] == [first.node_id]


@simulated
async def test_a_later_leader_tells_a_node_of_a_removal(cluster: SimulatedCluster) -> None:
    """The node would otherwise keep the files as an orphan. The record goes with the node."""
    first = await run(cluster)
    await set_state(cluster, first, task_states.SHUTDOWN)
    await set_state(cluster, first, task_states.RUNNING)
    assert not cluster.store.all(RemovedContainers)
    await cluster.manager.control.Remove(RemoveRequest(kind=OBJECT_KIND_SERVICE, reference=first.service_id), None)
    await asyncio.sleep(20)
    await cluster.stop()
    await cluster.start()
    await asyncio.sleep(5)
    parts = NodeAssignments(first.node_id, cluster.store, cluster.manager.registry.distributor.feed).take()
    assert parts[-1].assignments.removed_containers == [first.service_id]
    next(agent for agent in cluster.agents if agent.node_id == first.node_id).connected = False
    await cluster.store.update(lambda transaction: transaction.delete(Node, first.node_id), reason="test")
    await asyncio.sleep(5)
    assert not cluster.store.all(RemovedContainers)

"""A simulated cluster whose nodes fail."""

import asyncio
from collections.abc import Iterable

from orch_proto import defaults
from orch_proto.objects_pb2 import Node, NodeState, Task
from orch_proto.specs_pb2 import StackSpec
from support.simulation.cluster import SimulatedCluster

DOWN_S = defaults.HEARTBEAT_PERIOD_MS * defaults.HEARTBEAT_GRACE_PERIODS / 1000


async def running_cluster(seed: int, spec: StackSpec, *, nodes: int = 2) -> SimulatedCluster:
    cluster = SimulatedCluster(seed, nodes=nodes)
    await cluster.start()
    while any(item.status.state != NodeState.NODE_STATE_READY for item in cluster.store.all(Node)):  # noqa: ASYNC110 -- no one tells
        await asyncio.sleep(0.1)
    await cluster.apply(spec)
    await cluster.converge()
    return cluster


def ids(tasks: Iterable[Task]) -> set[str]:
    return {task.id for task in tasks}


def node(cluster: SimulatedCluster, node_id: str = "node0") -> Node:
    found = cluster.store.get(Node, node_id)
    assert found is not None
    return found


def is_down(cluster: SimulatedCluster, node_id: str = "node0") -> bool:
    return node(cluster, node_id).status.state == NodeState.NODE_STATE_DOWN

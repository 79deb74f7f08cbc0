"""Runs the network diagnostics behind `Nodes.examine_network`, which test the connectivity between all nodes."""

from __future__ import annotations

import time
import uuid
from collections.abc import Sequence

from orch._connection.connection import Connection
from orch._node_calls import ask_nodes
from orch_model.nodes import node_problems
from orch_model.status.examination import Examination
from orch_proto import defaults, node_pb2
from orch_proto.node_pb2 import (
    ExaminationStep,
    ExaminedNode,
    NetworkExamineCall,
    NodeCall,
    NodeCallResult,
)
from orch_proto.objects_pb2 import Cluster, Node, NodeState
from orch_rpc.errors import Unavailable


async def examine(connection: Connection, members: Sequence[Node], cluster: Cluster) -> Examination:
    """Tests the network between all nodes, and returns the results of the nodes' checks and probes.

    An examination has three steps on every ready node. Opening it runs the node's local checks, then the nodes probe
    each other, and closing it also reads each node's clock.

    Raises:
        Unavailable: no node responds.
    """
    nodes = [
        ExaminedNode(
            node_id=node.id,
            hostname=node.description.hostname,
            data_path_address=node.description.data_path_address,
            answers=node.status.state == NodeState.NODE_STATE_READY,
            manager_address=node.manager.address,
        )
        for node in members
    ]
    nodes.sort(key=lambda node: node.node_id)
    found = Examination(nodes, data_path_port=cluster.spec.network.data_path_port or defaults.DATA_PATH_PORT)
    found.unhealthy = {node.id: problems for node in members if (problems := node_problems(node))}
    identifier = uuid.uuid4().hex
    opened = await _step(connection, identifier, node_pb2.EXAMINATION_STEP_OPEN, nodes, found.data_path_port)
    try:
        for node in nodes:
            response = opened.get(node.node_id)
            if response is None or response.error.code == Unavailable.code.name:
                node.answers = False
            elif response.HasField("error"):
                found.refused[node.node_id] = " ".join(response.error.message.split())
            else:
                found.opened[node.node_id] = response.network_examine
        if not found.opened and not found.refused:
            advice = f"check `orch node ls`; nodes must reach the managers on port {defaults.MANAGER_PORT}/tcp"
            raise Unavailable("cannot examine the network", "no node responds to the manager", advice)
        probed = await _step(connection, identifier, node_pb2.EXAMINATION_STEP_PROBE, nodes)
        found.probed = {
            node_id: response.network_examine
            for node_id, response in probed.items()
            if response.HasField("network_examine")
        }
    finally:
        started = time.monotonic()
        closed = await _step(connection, identifier, node_pb2.EXAMINATION_STEP_CLOSE, ())
        found.clocks_took_ms = round((time.monotonic() - started) * 1000)
    found.clocks = {
        node_id: response.network_examine.clock_unix_ms
        for node_id, response in closed.items()
        if response.HasField("network_examine")
    }
    return found


async def _step(
    connection: Connection,
    identifier: str,
    step: ExaminationStep.ValueType,
    nodes: Sequence[ExaminedNode],
    data_path_port: int = 0,
) -> dict[str, NodeCallResult]:
    """Runs one step of a network examination on every ready node, and returns the results by node ID."""
    call = NetworkExamineCall(examination_id=identifier, step=step, nodes=nodes, data_path_port=data_path_port)
    responses = await ask_nodes(connection, NodeCall(network_examine=call), "examine the network")
    return {response.node_id: response.result for response in responses}

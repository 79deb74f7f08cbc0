"""Leads nodes through the steps of a network check, for `orch doctor network` and for the leader's periodic checks."""

import time
import uuid
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence

from orch_model.nodes import node_problems
from orch_model.status.examination import Examination
from orch_proto import defaults, node_pb2
from orch_proto.control_pb2 import NodeResponse
from orch_proto.node_pb2 import ExaminationStep, ExaminedNode, NetworkExamineCall, NetworkExamineResult, NodeCall
from orch_proto.objects_pb2 import NODE_STATE_READY, Cluster, Network, Node
from orch_rpc.errors import Unavailable

#: Sends a call to the nodes with the given IDs, and returns their responses, including those that are errors.
type CallNodes = Callable[[Collection[str], NodeCall], Awaitable[Sequence[NodeResponse]]]


async def examine(
    call_nodes: CallNodes,
    members: Sequence[Node],
    cluster: Cluster,
    networks: Iterable[Network],
    *,
    is_background: bool = False,
) -> Examination:
    """Tests the network between some nodes, and returns the results of the nodes' checks and probes.

    An examination has three steps on every ready node. Opening it runs the node's local checks, then the nodes probe
    each other, and closing it also reads each node's clock.

    Args:
        call_nodes: reaches the nodes.
        members: the nodes that take part.
        cluster: provides the overlay's port.
        networks: the cluster's networks. If one of them is encrypted, the encrypted overlay is tested too.
        is_background: whether this is one of the leader's periodic checks.
    """
    nodes = sorted(map(_examined, members), key=lambda node: node.node_id)
    found = Examination(nodes, data_path_port=cluster.spec.network.data_path_port or defaults.DATA_PATH_PORT)
    found.unhealthy = {node.id: problems for node in members if (problems := node_problems(node))}
    ready = [node.node_id for node in nodes if node.answers]
    identifier = uuid.uuid4().hex
    with_encryption = any(network.spec.encrypted for network in networks)

    async def run(step: ExaminationStep.ValueType, node_ids: Collection[str]) -> Sequence[NodeResponse]:
        call = NetworkExamineCall(examination_id=identifier, step=step, is_background=is_background)
        if step != node_pb2.EXAMINATION_STEP_CLOSE:
            call.nodes.extend(nodes)
            call.data_path_port = found.data_path_port
            call.with_encryption = with_encryption
        return await call_nodes(node_ids, NodeCall(network_examine=call))

    try:
        _record_opening(found, await run(node_pb2.EXAMINATION_STEP_OPEN, ready))
        found.probed = _results(await run(node_pb2.EXAMINATION_STEP_PROBE, list(found.opened)))
    finally:
        started_s = time.monotonic()
        closed = _results(await run(node_pb2.EXAMINATION_STEP_CLOSE, ready))
        found.clocks_took_ms = round((time.monotonic() - started_s) * 1000)
    found.clocks = {node_id: result.clock_unix_ms for node_id, result in closed.items()}
    return found


def _examined(node: Node) -> ExaminedNode:
    return ExaminedNode(
        node_id=node.id,
        hostname=node.description.hostname,
        data_path_address=node.description.data_path_address,
        answers=node.status.state == NODE_STATE_READY,
        manager_address=node.manager.address,
    )


def _record_opening(found: Examination, responses: Sequence[NodeResponse]) -> None:
    """Records which nodes have opened the examination, and the ports that the other nodes should try on them."""
    results = {response.node_id: response.result for response in responses}
    for node in found.nodes:
        result = results.get(node.node_id)
        if result is None or result.error.code == Unavailable.code.name:
            node.answers = False
        elif result.HasField("error"):
            found.refused[node.node_id] = " ".join(result.error.message.split())
        else:
            found.opened[node.node_id] = result.network_examine
            node.open_ports[:] = result.network_examine.open_ports


def _results(responses: Sequence[NodeResponse]) -> dict[str, NetworkExamineResult]:
    return {each.node_id: each.result.network_examine for each in responses if each.result.HasField("network_examine")}

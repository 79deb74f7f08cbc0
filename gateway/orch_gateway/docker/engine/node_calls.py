"""Calls to the agent of the gateway's own node."""

from __future__ import annotations

from orch_gateway.backend import Backend
from orch_model.nodes import call_timeout_s
from orch_proto.control_pb2 import CallNodesRequest
from orch_proto.node_pb2 import NodeCall, NodeCallResult
from orch_rpc.errors import from_call_error, rpc_errors


async def call_node(backend: Backend, call: NodeCall, node_id: str = "") -> NodeCallResult:
    """Sends a short call, by default to this node, and returns its result.

    Raises:
        OrchError: The call failed on the node.
    """
    request = CallNodesRequest(node=node_id or await backend.node_id(), call=call)
    with rpc_errors("reach the node"):
        result = (await backend.control.CallNodes(request, timeout=call_timeout_s(call) + 5)).answers[0].result
    if result.HasField("error"):
        raise from_call_error(result.error.code, result.error.message)
    return result

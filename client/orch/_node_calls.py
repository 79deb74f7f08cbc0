"""Sends short request-response calls to the agents on nodes, through a manager that relays them."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from orch._connection.connection import Connection
from orch._connection.notices import Notice
from orch._connection.reconnect import repeating
from orch_model.nodes import REPEATABLE_CALLS, call_timeout_s
from orch_proto import defaults
from orch_proto.control_pb2 import CallNodesRequest, NodeResponse
from orch_proto.node_pb2 import NodeCall
from orch_rpc.errors import NotFound, Unavailable, from_call_error, rpc_errors

#: Extra time for a call's timeout, which allows for an election and for the nodes to reconnect to the new leader.
_SPARE_S: Final = (defaults.LEADER_WAIT_MS + defaults.AGENT_ATTACH_WAIT_MS) / 1000 + 5


@dataclass(frozen=True)
class NodeResult[T]:
    """One node's answer to a call that went to several nodes."""

    #: The node's ID.
    node_id: str
    #: The node's host name.
    hostname: str
    #: The answer.
    value: T


async def ask_nodes(
    connection: Connection,
    call: NodeCall,
    action: str,
    node: str = "",
    *,
    among: Collection[str] | None = None,
    timeout_s: float = 0.0,
) -> list[NodeResponse]:
    """Calls one node or all ready nodes, and returns their responses, including those that are errors.

    Args:
        connection: the connection to the manager that relays the call.
        call: the request.
        action: what the call does, for error messages of the form "cannot ACTION".
        node: the name or ID of one node, or an empty string for all.
        among: the IDs of the only nodes whose responses are needed. If there are too many IDs for one request, all
            nodes are called.
        timeout_s: replaces the default timeout, which is longer than the manager's own timeout for the call. If it is
            set, the call is not retried after a change of leader.
    """
    if among is not None and not among:
        return []
    request = CallNodesRequest(node=node, call=call)
    if among and len(among) <= defaults.FILTER_VALUES:
        request.node_ids.extend(among)

    async def attempt() -> list[NodeResponse]:
        with rpc_errors(action):
            response = await connection.control.CallNodes(request, timeout=timeout_s or call_timeout_s(call) + _SPARE_S)
        return list(response.answers)

    is_repeatable = call.WhichOneof("call") in REPEATABLE_CALLS and not timeout_s
    return await (repeating(connection, attempt) if is_repeatable else attempt())


async def call_nodes(connection: Connection, call: NodeCall, action: str, node: str = "") -> list[NodeResponse]:
    """Calls one node or all ready nodes, and returns only the successful responses.

    If any node succeeds, the failures of other nodes are reported as notices, except for `NotFound`.

    Raises:
        OrchError: the call failed on every node.
        Unavailable: no node is ready.
    """
    responses = await ask_nodes(connection, call, action, node)
    succeeded = [item for item in responses if not item.result.HasField("error")]
    # Sort "not found" last: it is the right error only if every node was able to look.
    for item in sorted(responses, key=lambda item: item.result.error.code == NotFound.code.name):
        if item.result.HasField("error"):
            error = from_call_error(item.result.error.code, item.result.error.message)
            if not succeeded:
                raise error
            if not isinstance(error, NotFound):
                connection.on_notice(Notice(f"node {item.node_hostname}: {error.what}", error.why, error.advice))
    if not succeeded:
        raise Unavailable(f"cannot {action}", "no node is ready", "`orch node ls` shows the nodes")
    return succeeded

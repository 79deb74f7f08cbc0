"""Lookups of nodes, volumes and networks that several commands share. Cheap to import."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from orch_cli.connection import calling
from orch_cli.errors import CliError, format_error
from orch_cli.queries import CALL_TIMEOUT_S, get
from orch_model.network.features import PREDEFINED
from orch_model.nodes import call_timeout_s
from orch_proto.control_pb2 import CallNodesRequest, ClusterInfoRequest, NodeResponse
from orch_proto.node_pb2 import LocalVolume, NodeCall
from orch_proto.objects_pb2 import Node
from orch_proto.types_pb2 import OBJECT_KIND_NODE
from orch_rpc.errors import InvalidArgument, from_call_error

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub


async def call_nodes(stub: ControlAsyncStub, call: NodeCall, node: str, action: str) -> list[NodeResponse]:
    """Calls one node or all nodes and returns the successful responses. Prints failures to standard error.

    Raises:
        OrchError: the call failed on every node.
        CliError: no node is ready.
    """
    with calling(action):
        response = await stub.CallNodes(CallNodesRequest(node=node, call=call), timeout=call_timeout_s(call) + 5)
    succeeded = [item for item in response.answers if not item.result.HasField("error")]
    failed = [item for item in response.answers if item.result.HasField("error")]
    if failed and not succeeded:
        raise from_call_error(failed[0].result.error.code, failed[0].result.error.message)
    if not succeeded:
        raise CliError(f"cannot {action}", "no node is ready", "`orch node ls` shows the nodes")
    for item in failed:
        if item.result.error.code != "NOT_FOUND":
            error = from_call_error(item.result.error.code, item.result.error.message)
            print(format_error(f"node {item.node_hostname}: {error.what}", error.why, error.advice), file=sys.stderr)
    return succeeded


async def find_node(stub: ControlAsyncStub, reference: str) -> Node:
    """Looks up a node. The reference ``self`` means the manager that serves the request."""
    if reference == "self":
        with calling("read this node's ID"):
            reference = (await stub.ClusterInfo(ClusterInfoRequest(), timeout=CALL_TIMEOUT_S)).node_id
    node = await get(stub, OBJECT_KIND_NODE, reference)
    assert isinstance(node, Node)
    return node


def volume_copies(responses: Sequence[NodeResponse], name: str) -> list[LocalVolume]:
    """Returns each node's volume of this name."""
    return [each for response in responses for each in response.result.volume_list.volumes if each.name == name]


def refuse_predefined(verb: str, reference: str) -> None:
    """Raises `InvalidArgument` for a predefined network, which exists on every node but not in the store."""
    if reference in PREDEFINED:
        why = "it is predefined on every node and has no settings"
        raise InvalidArgument(
            f"cannot {verb} the network {reference}", why, "orch network ls lists the cluster's networks"
        )

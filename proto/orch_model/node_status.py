"""A node's status as shown in listings, events, logs and metrics."""

from __future__ import annotations

from typing import Final

from orch_proto.objects_pb2 import Node, NodeState

_UNHEALTHY: Final = "unhealthy"
_STATE_NAMES: Final = {value: name.removeprefix("NODE_STATE_").lower() for name, value in NodeState.items()}
NODE_STATUSES: Final = (*_STATE_NAMES.values(), _UNHEALTHY)


def node_problems(node: Node) -> str:
    """Why a connected node cannot start tasks. Empty for a disconnected node, whose last report is outdated."""
    return ", ".join(node.description.problems) if node.status.state == NodeState.NODE_STATE_READY else ""


def node_status(node: Node) -> str:
    """One of `NODE_STATUSES`, such as ``ready``, ``unhealthy`` or ``down``."""
    return _UNHEALTHY if node_problems(node) else _STATE_NAMES[node.status.state]

"""How long a node may take over a question: most are answered from what it knows, some by a walk through its disk."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from orch_proto import defaults

if TYPE_CHECKING:
    from orch_proto.node_pb2 import NodeCall

_OF_DISKS: Final = ("disk_usage", "image_remove", "volume_remove")

#: The calls that change nothing on a node.
READ_ONLY_CALLS: Final = frozenset(
    {"disk_usage", "image_list", "image_inspect", "image_transfers", "volume_list", "task_stats"}
)


def timeout_s(call: NodeCall) -> float:
    """The time for one node's answer."""
    is_slow = call.WhichOneof("call") in _OF_DISKS
    return (defaults.DISK_CALL_TIMEOUT_MS if is_slow else defaults.NODE_CALL_TIMEOUT_MS) / 1000

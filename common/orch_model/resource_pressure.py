"""What nodes, managers and clients share about a node's resource pressure: a lack of space, inodes or memory."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from orch_proto.objects_pb2 import Node
from orch_proto.types_pb2 import Capacity

RESOURCES: Final = ("space", "inodes", "memory")
#: Gives orchd a path on a file system that never counts as disk pressure. A playground names the disk of its host.
IGNORED_DISK_VARIABLE: Final = "ORCHD_IGNORED_DISK"
#: Gives orchd the free space of its loopback image, in bytes. A playground keeps its pools small.
POOL_HEADROOM_VARIABLE: Final = "ORCHD_POOL_HEADROOM"
_FULL_PERCENT: Final = 99.5


def used_percent(capacity: Capacity) -> float:
    """Returns how much of a resource is in use. That is 0 for a file system without a size."""
    return 100 * capacity.used / max(capacity.used + capacity.free, 1)


def is_full_disk(capacity: Capacity) -> bool:
    """Returns whether so little of a disk is left that writes may fail."""
    return capacity.resource != "memory" and used_percent(capacity) >= _FULL_PERCENT


def hide_consumers(node: Node, may_see: Callable[[str], bool]) -> None:
    """Removes the names of the consumers whose teams the reader may not see, in place."""
    for pressure in node.description.resource_pressures:
        for consumer in pressure.consumers:
            if not may_see(consumer.team):
                consumer.name = consumer.team = ""

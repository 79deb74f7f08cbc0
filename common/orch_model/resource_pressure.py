"""Rules for disk and memory pressure that nodes, managers and clients share.

A node is under pressure when it runs low on disk space, inodes or memory.
"""

from collections.abc import Callable
from typing import Final

from orch_proto.objects_pb2 import Node
from orch_proto.types_pb2 import Capacity

RESOURCES: Final = ("space", "inodes", "memory")
#: The environment variable with a path whose file system never counts towards disk pressure. A playground sets it to
#: the disk of its host.
IGNORED_DISK_VARIABLE: Final = "ORCHD_IGNORED_DISK"
#: The environment variable with the free space, in bytes, that orchd keeps in its loopback image. A playground sets it
#: to keep its pools small.
POOL_HEADROOM_VARIABLE: Final = "ORCHD_POOL_HEADROOM"
_FULL_PERCENT: Final = 99.5


def used_percent(capacity: Capacity) -> float:
    """Returns the percentage of a resource that is in use, or 0 for a file system that reports no size."""
    return 100 * capacity.used / max(capacity.used + capacity.free, 1)


def is_full_disk(capacity: Capacity) -> bool:
    """Returns whether a disk has so little free space, or so few free inodes, that writes may fail."""
    return capacity.resource != "memory" and used_percent(capacity) >= _FULL_PERCENT


def hide_consumers(node: Node, may_see: Callable[[str], bool]) -> None:
    """Redacts, in place, the consumers in a node's disk and memory pressure reports that a reader may not see.

    `may_see` takes a team's name. For the consumers of all other teams, the name and the team are cleared.
    """
    for pressure in node.description.resource_pressures:
        for consumer in pressure.consumers:
            if not may_see(consumer.team):
                consumer.name = consumer.team = ""

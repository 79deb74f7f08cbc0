"""Rules for clusters whose nodes run different versions of orch.

`docs/reference/compatibility.md` lists what is guaranteed.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from google.protobuf.message import Message

from orch_proto.control_pb2 import ClusterInfoResponse
from orch_proto.objects_pb2 import NODE_STATE_READY, Node
from orch_proto.version import VERSION
from orch_support.text import first_few

#: The previous feature release. A rolling upgrade starts only from it.
PREVIOUS_RELEASE: Final = "0.3.0"
#: The protocol version that agents report when they connect. Increase it when the session protocol changes.
AGENT_PROTOCOL_VERSION: Final = 6
#: The oldest protocol version that a leader accepts, which is that of `PREVIOUS_RELEASE`.
OLDEST_AGENT_PROTOCOL_VERSION: Final = 6
_PHASES: Final = ("dev", "a", "b", "rc", "", "post")
_NAMED_NODES: Final = 7

CLIENT_ADVICE: Final = f"this client is too old or too new: use orch {VERSION}, which the server runs"
UPGRADE_ADVICE: Final = (
    "continue with `orch node upgrade` of the new version; "
    "remove a node that is lost for good with `orch node rm --force NODE`"
)


def version_key(version: str) -> tuple[list[int], int, int]:
    """Returns a sort key for a version of orch: its leading numbers, and then a suffix such as ``rc1``."""
    numbers, phase, count = re.findall(r"^([0-9.]*)(dev|a|b|rc|post|)([0-9]{0,9})", version)[0]
    return [int(part[:9]) for part in numbers.split(".") if part], _PHASES.index(phase), int(count or 0)


def is_newer(version: str, than: str) -> bool:
    """Returns whether `version` is a later version of orch than `than`."""
    return version_key(version) > version_key(than)


def stopped_managers(nodes: Iterable[Node], info: ClusterInfoResponse) -> list[Node]:
    """Returns the ready nodes whose manager process has stopped and cannot run until the node is upgraded.

    These are the unreachable managers with an older feature release than the leader's. The leader has migrated the
    schema of the state, and an older manager stops when it reads the new schema.
    """

    def feature_release(node: Node) -> list[int]:
        return version_key(node.description.engine.version)[0][:2]

    by_id = {node.id: node for node in nodes}
    leader = by_id.get(info.leader_node_id)
    if leader is None:
        return []
    unreachable = (by_id[each.node_id] for each in info.members if not each.reachable and each.node_id in by_id)
    ready = (node for node in unreachable if node.status.state == NODE_STATE_READY)
    return [node for node in ready if feature_release(node) < feature_release(leader)]


def with_versions(nodes: Sequence[Node]) -> str:
    """Formats node names with their versions of orch for a message: "node-1 (0.3.0), node-2 (0.3.0)"."""
    names = sorted(
        f"{node.description.hostname or node.id} ({node.description.engine.version or 'never connected'})"
        for node in nodes
    )
    return first_few(names, _NAMED_NODES)


def has_unknown_fields(message: Message) -> bool:
    """Returns whether a message has fields, at any depth, that this version does not recognise."""
    known = type(message)()
    known.CopyFrom(message)
    known.DiscardUnknownFields()
    return known.ByteSize() != message.ByteSize()

"""Rules for clusters whose nodes run different versions. `docs/reference/compatibility.md` has the promises."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

from google.protobuf.message import Message

from orch_proto.objects_pb2 import Cluster, Node
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from orch_proto.version import VERSION
from orch_support.text import first_few

#: The form of the state that this version writes. A manager converts older forms, and rejects newer ones.
SCHEMA_VERSION: Final = 2
#: The first version of orch that reads `SCHEMA_VERSION`. Change them together.
SCHEMA_RELEASE: Final = "0.2.0"
#: The version that agents report when they connect. Increase it when their session changes.
AGENT_PROTOCOL_VERSION: Final = 5
#: The oldest protocol version that a leader accepts, and the release that introduced it. Change them together.
OLDEST_AGENT_PROTOCOL_VERSION: Final = 5
OLDEST_AGENT_RELEASE: Final = "0.2.0"
_PHASES: Final = ("dev", "a", "b", "rc", "", "post")
_NAMED_NODES: Final = 7

PAUSED: Final = "changes are paused until the upgrade is finished"
CLIENT_ADVICE: Final = f"this client is too old or too new: use orch {VERSION}, which the server runs"
UPGRADE_ADVICE: Final = (
    "continue with `orch node upgrade` of the new version; "
    "remove a node that is lost for good with `orch node rm --force NODE`"
)


def version_key(version: str) -> tuple[list[int], int, int]:
    """Returns what orders versions: their leading numbers, and then a suffix such as ``rc1``."""
    numbers, phase, count = re.findall(r"^([0-9.]*)(dev|a|b|rc|post|)([0-9]{0,9})", version)[0]
    return [int(part[:9]) for part in numbers.split(".") if part], _PHASES.index(phase), int(count or 0)


def is_newer(version: str, than: str) -> bool:
    """Returns whether one version comes after another."""
    return version_key(version) > version_key(than)


def schema_of(cluster: Cluster) -> int:
    """Returns the form of a cluster's state. An empty store has nothing to convert."""
    return cluster.schema_version or SCHEMA_VERSION


def is_converted(cluster: Cluster) -> bool:
    """Returns whether the state has the form of this version. Until then, nothing may write that form."""
    return schema_of(cluster) >= SCHEMA_VERSION


def reads_schema(version: str) -> bool:
    """Returns whether a version of orch can read converted state. An empty version cannot."""
    return not is_newer(SCHEMA_RELEASE, version)


def old_managers(nodes: Iterable[Node]) -> list[Node]:
    """Returns the managers that are not known to read converted state, including those that are joining or leaving."""
    managers = (node for node in nodes if NODE_ROLE_MANAGER in (node.role, node.spec.desired_role))
    return [node for node in managers if not reads_schema(node.description.engine.version)]


def pause_reason(awaited: Sequence[Node]) -> tuple[str, str]:
    """Returns why the state is not converted and what to do about it, given the managers that are still old."""
    if awaited:
        return f"these managers are not upgraded yet: {with_versions(awaited)}", UPGRADE_ADVICE
    return "the leader has not converted the state yet", "if this lasts, look for upgrade.conversion_failed in its log"


def with_versions(nodes: Sequence[Node]) -> str:
    """Names nodes for a message, as in "node-1 (0.2.0), node-2 (0.2.0)"."""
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

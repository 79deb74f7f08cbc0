"""Rules for clusters whose nodes run different versions. `docs/reference/compatibility.md` has the promises."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from google.protobuf.message import Message

from orch_model.access.task_access import is_api_socket, socket_access
from orch_model.access.teams import starts_with_team
from orch_proto.objects_pb2 import Cluster, EngineDescription, Node, Task
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from orch_proto.types_pb2 import MOUNT_TYPE_BIND
from orch_proto.version import VERSION
from orch_support.text import first_few

#: The form of the state that this version writes. A manager converts older forms, and rejects newer ones.
SCHEMA_VERSION: Final = 2
#: The first version of orch that reads `SCHEMA_VERSION`. Change them together.
SCHEMA_RELEASE: Final = "0.2.0"
#: The version that agents report when they connect. Increase it when their session or `_FEATURES` changes.
AGENT_PROTOCOL_VERSION: Final = 5
#: The first protocol version whose nodes know teams.
TEAMS_PROTOCOL_VERSION: Final = 3
#: The first protocol version whose nodes save and restore backups.
BACKUPS_PROTOCOL_VERSION: Final = 3
#: The first protocol version whose nodes keep the logs of deleted tasks.
KEPT_LOGS_PROTOCOL_VERSION: Final = 3
#: The first protocol version whose nodes apply guards and the other options of routes.
GUARDS_PROTOCOL_VERSION: Final = 4
#: Tells a manager of 0.1.0, in `NodeDescription.policies`, that a node gives every task a user namespace.
USERNS_POLICY: Final = "userns-default"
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
    """Names nodes for a message, as in "node-1 (0.1.0), node-2 (0.1.0)"."""
    names = sorted(
        f"{node.description.hostname or node.id} ({node.description.engine.version or 'never connected'})"
        for node in nodes
    )
    return first_few(names, _NAMED_NODES)


def prefix_covers(prefix: str, name: str) -> bool:
    """Returns whether a stack prefix of 0.1.0 covered a name. Unlike a team's name, it could end with a separator."""
    return name.startswith(prefix) if prefix.endswith(("-", "_")) else starts_with_team(name, prefix)


def _relies_on_team(task: Task) -> bool:
    """Returns whether a node must know a task's team to confine its bind mounts or its socket."""
    if not task.team:
        return False
    access = socket_access(task.spec.container)
    binds = (mount for mount in task.spec.container.mounts if mount.type == MOUNT_TYPE_BIND)
    mounts_directory = not all(map(is_api_socket, binds))
    socket_states_no_team = access is not None and not access.team
    return mounts_directory or socket_states_no_team


#: The first protocol version that implements a feature, the feature's name, and whether a task uses it. Newest first.
_FEATURES: Final[tuple[tuple[int, str, Callable[[Task], bool]], ...]] = (
    (TEAMS_PROTOCOL_VERSION, "a team's directories and sockets", _relies_on_team),
)


def required_protocol(task: Task) -> tuple[int, str]:
    """Returns the lowest agent protocol version that can run a task, and the feature that requires it."""
    for version, name, is_used in _FEATURES:
        if is_used(task):
            return version, name
    return 0, ""


def is_older_than(engine: EngineDescription, protocol_version: int) -> bool:
    """Returns whether a node reports an agent that predates a protocol version."""
    return bool(engine.version) and engine.protocol_version < protocol_version


def knows_guards(node: Node) -> bool:
    """Returns whether a node is known to apply guards."""
    return node.description.engine.protocol_version >= GUARDS_PROTOCOL_VERSION


def has_unknown_fields(message: Message) -> bool:
    """Returns whether a message has fields, at any depth, that this version does not recognise."""
    known = type(message)()
    known.CopyFrom(message)
    known.DiscardUnknownFields()
    return known.ByteSize() != message.ByteSize()

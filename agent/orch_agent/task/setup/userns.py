"""Decides whether a task gets a user namespace, and adds it to the task's configuration."""

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from enum import Enum, auto
from pathlib import Path

from orch_agent.errors import TaskFailure
from orch_agent.id_ranges import RANGE_SIZE, IdShift
from orch_kernel.user_namespace import in_user_namespace
from orch_model.access.privileges import required_by_task
from orch_model.access.risks import needs_host_userns
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_runtime.config import ContainerConfig, Mount
from orch_runtime.config.mounts import IDMAP_OPTION

_PING_GROUPS = "net.ipv4.ping_group_range"


class Userns(Enum):
    """Whether a task gets a user namespace."""

    OFF = auto()
    #: The task runs without one if the node's kernel or one of the task's file systems cannot do it.
    IF_POSSIBLE = auto()
    #: The task fails in that case.
    REQUIRED = auto()


def choose(task: objects.Task, *, is_node_default: bool, is_team_default: bool) -> Userns:
    """Returns whether a task gets a user namespace: as its spec says, or else by its node's or its team's default.

    A team's default does not apply to a task with a privilege that would not work in a user namespace, because an
    administrator has granted that privilege to the team.

    Raises:
        TaskFailure: the task is privileged and asks for a user namespace.
    """
    spec = task.spec.container
    mode = spec.namespaces.user
    if spec.privileges.privileged and mode == "private":
        raise TaskFailure("a privileged task cannot have a user namespace; remove userns", types.FAILURE_REASON_START)
    # A rootless node has no IDs to spare, and its root is already unprivileged on the host.
    if spec.privileges.privileged or mode == "host" or in_user_namespace():
        return Userns.OFF
    if mode or is_node_default:
        return Userns.REQUIRED
    if is_team_default and not any(map(needs_host_userns, required_by_task(task))):
        return Userns.IF_POSSIBLE
    return Userns.OFF


def id_shift(task: objects.Task) -> IdShift:
    """Returns the range of host UIDs and GIDs for a task's user namespace.

    A team's tasks share a range, so that they recognise each other's users on a Unix socket in a shared volume, as
    PostgreSQL's peer authentication must.
    """
    return IdShift.for_name(task.team or task.id)


def shift_files(paths: Iterable[Path], shift: IdShift) -> None:
    """Changes the owners of a task's files to the matching host IDs in the range of its user namespace.

    The call is idempotent. It is needed because the files are on a tmpfs, which cannot be idmapped before Linux 6.3.
    """
    for path in paths:
        status = path.stat()
        if IdShift.containing(status.st_uid) != shift:
            os.chown(path, shift.to_host(status.st_uid), shift.to_host(status.st_gid))


def idmapped(mount: Mount, images: Mapping[Path, Sequence[str]]) -> Mount:
    """Returns a volume, bind mount or image mount with its owners mapped, for a task that has a user namespace.

    Other mounts are returned unchanged. `images` has the layers of each mounted image, by its mount point on the node.
    """
    if mount.kind != "bind":
        return mount
    if layers := images.get(Path(mount.source)):
        return replace(mount, layers=tuple(layers))
    return replace(mount, options=(*mount.options, IDMAP_OPTION))


def add_namespace(config: ContainerConfig, shift: IdShift) -> None:
    """Adds a user namespace with the ID range `shift` to a container's configuration."""
    config.user_namespace = {"first": shift.root, "size": RANGE_SIZE}
    # The runtime writes sysctls before it enters the namespace, so the kernel reads these group IDs as the host's.
    sysctls = config.sysctls or {}
    if groups := re.fullmatch(r"\s*(\d{1,10})\s+(\d{1,10})\s*", sysctls.get(_PING_GROUPS, "")):
        first, last = map(int, groups.groups())
        if first <= last:
            # The range still starts at 0 if it did, for the sake of a sidecar without a user namespace.
            host_first = shift.to_host(first) if first else 0
            host_last = max(last, shift.to_host(min(last, RANGE_SIZE - 1)))
            config.sysctls = {**sysctls, _PING_GROUPS: f"{host_first} {host_last}"}

"""Decides whether a task gets a user namespace, and adds it to the task's configuration."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any

from orch_agent.errors import TaskFailure
from orch_agent.id_ranges import RANGE_SIZE, IdShift
from orch_agent.task.setup.mounts import OciMount
from orch_kernel.user_namespace import in_user_namespace
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_runtime.config.mounts import IDMAP_OPTION


def id_shift(task: objects.Task, *, by_default: bool) -> IdShift | None:
    """Returns the IDs of the task's user namespace, or None if it shares the node's.

    Raises:
        TaskFailure: the task is privileged and asks for a user namespace.
    """
    spec = task.spec.container
    mode = spec.namespaces.user
    if spec.privileges.privileged and mode == "private":
        raise TaskFailure("a privileged task cannot have a user namespace; remove userns", types.FAILURE_REASON_START)
    if spec.privileges.privileged or mode == "host" or not (mode or by_default):
        return None
    # A rootless node has no IDs to spare, and its root is already unprivileged on the host.
    return None if in_user_namespace() else IdShift.for_task(task.id)


def shift_files(paths: Iterable[Path], shift: IdShift) -> None:
    """Changes the owners of a task's files to its ID range. Idempotent; tmpfs cannot be idmapped before Linux 6.3."""
    for path in paths:
        status = path.stat()
        if IdShift.containing(status.st_uid) != shift:
            os.chown(path, shift.to_host(status.st_uid), shift.to_host(status.st_gid))


def idmap_mounts(mounts: Iterable[OciMount], images: Collection[Path]) -> None:
    """Marks volumes and binds as idmapped, except for mounted `images`: the kernel cannot idmap an overlay."""
    for mount in mounts:
        if mount["type"] == "bind" and Path(mount["source"]) not in images:
            mount["options"].append(IDMAP_OPTION)


def add_namespace(config: dict[str, Any], shift: IdShift) -> None:
    """Adds the user namespace to an OCI configuration."""
    linux = config["linux"]
    linux["namespaces"].append({"type": "user"})
    linux["uidMappings"] = linux["gidMappings"] = [{"containerID": 0, "hostID": shift.root, "size": RANGE_SIZE}]

"""Decides whether a task gets a user namespace, and adds it to the task's configuration."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable
from dataclasses import replace
from pathlib import Path

from orch_agent.errors import TaskFailure
from orch_agent.id_ranges import RANGE_SIZE, IdShift
from orch_kernel.user_namespace import in_user_namespace
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_runtime.config import ContainerConfig, Mount
from orch_runtime.config.mounts import IDMAP_OPTION


def id_shift(task: objects.Task, *, by_default: bool) -> IdShift | None:
    """Returns the range of host UIDs and GIDs for a task's user namespace, or None if it gets no such namespace.

    `by_default` says whether a task gets a user namespace if its spec does not choose.

    Raises:
        TaskFailure: the task is privileged and asks for a user namespace.
    """
    spec = task.spec.container
    mode = spec.namespaces.user
    if spec.privileges.privileged and mode == "private":
        raise TaskFailure("a privileged task cannot have a user namespace; remove userns", types.FAILURE_REASON_START)
    is_wanted = mode != "host" if mode else by_default
    if spec.privileges.privileged or not is_wanted:
        return None
    # A rootless node has no IDs to spare, and its root is already unprivileged on the host.
    return None if in_user_namespace() else IdShift.for_task(task.id)


def shift_files(paths: Iterable[Path], shift: IdShift) -> None:
    """Changes the owners of a task's files to the matching host IDs in the range of its user namespace.

    The call is idempotent. It is needed because the files are on a tmpfs, which cannot be idmapped before Linux 6.3.
    """
    for path in paths:
        status = path.stat()
        if IdShift.containing(status.st_uid) != shift:
            os.chown(path, shift.to_host(status.st_uid), shift.to_host(status.st_gid))


def idmapped(mount: Mount, images: Collection[Path]) -> Mount:
    """Returns a volume or bind mount with the idmap option added, for a task that has a user namespace.

    Other mounts are returned unchanged. So are the mounts of `images`, because an overlay cannot be idmapped.
    """
    if mount.kind == "bind" and Path(mount.source) not in images:
        return replace(mount, options=(*mount.options, IDMAP_OPTION))
    return mount


def add_namespace(config: ContainerConfig, shift: IdShift) -> None:
    """Adds a user namespace with the ID range `shift` to a container's configuration."""
    config.user_namespace = {"first": shift.root, "size": RANGE_SIZE}

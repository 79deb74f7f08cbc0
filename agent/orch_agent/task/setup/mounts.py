"""Builds a task's mounts: volumes, bind mounts, tmpfs, images and the volumes that its image declares."""

import os
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from orch_agent.errors import TaskFailure
from orch_agent.task.setup.binds import BindSource, bind_mount
from orch_agent.task.setup.files import BindFile
from orch_agent.volumes.errors import VolumeError
from orch_agent.volumes.mount_points import MountPoints
from orch_agent.volumes.populating import FileCopier
from orch_agent.volumes.store import VolumeStore
from orch_images.model import ImageInfo
from orch_kernel import KernelError
from orch_kernel.mounts import ensure_directory, open_in_root
from orch_model.access.task_access import is_api_socket
from orch_model.labels import DIRECTORY_LABEL
from orch_model.services.container_settings import tmpfs_option
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import NodeFacts, anonymous_volume, container_key, expand, volumes_by_target
from orch_model.volumes.anonymous import TEAM_LABEL, anonymous_name, creator_key, is_anonymous_of
from orch_model.volumes.drivers import ANONYMOUS_LABEL, ANONYMOUS_PREFIX, FileSystem, file_system_of
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_runtime.config import Mount


def bind_file(bind: BindFile) -> Mount:
    """Returns the bind mount for a file that orch adds to a task, such as /etc/hosts or a secret.

    A writable file is mounted as a private copy, so that the task cannot use it to fill the node's space.
    """
    options = ("ro" if bind.read_only else "rw", "nosuid", "nodev", "rprivate")
    return Mount(bind.target, "bind", str(bind.source), options, copy=not bind.read_only)


def with_files(mounts: Sequence[Mount], files: Sequence[BindFile]) -> tuple[Mount, ...]:
    """Returns a task's mounts followed by the mounts for its added files, such as /etc/hosts, secrets and configs.

    The files come last, so that no volume or tmpfs hides them. But a mount at exactly the path of a file replaces that
    file.
    """
    taken = {mount.target for mount in mounts}
    return (*mounts, *(bind_file(file) for file in files if file.target not in taken))


def named_volumes(task: objects.Task, node: NodeFacts) -> set[str]:
    """Returns the names of the volumes that a task's spec mounts, with their placeholders expanded."""
    mounts = (mount for mount in task.spec.container.mounts if mount.type == types.MOUNT_TYPE_VOLUME)
    return {expand(mount.source, task, node) for mount in mounts}


def expanded_file_system(mount: types.Mount, task: objects.Task, node: NodeFacts) -> FileSystem | None:
    """Returns the file system that a volume's driver options describe, with placeholders expanded.

    Returns None if the mount has no such options.
    """
    if file_system_of(mount) is None:
        return None
    return FileSystem.parse({name: expand(value, task, node) for name, value in mount.volume.driver.options.items()})


async def mount_volumes(
    task: objects.Task, lower_dirs: Sequence[str], *, node: NodeFacts, points: MountPoints
) -> dict[str, Path]:
    """Mounts the volumes of a task that have driver options, and returns their mount points by target.

    Raises:
        TaskFailure: a volume cannot be mounted.
    """
    mounted = {}
    for mount in task.spec.container.mounts:
        file_system = expanded_file_system(mount, task, node)
        if file_system is None:
            continue
        target = os.path.normpath(expand(mount.target, task, node))  # noqa: ASYNC240 - no I/O
        name = expand(mount.source, task, node) or anonymous_name(container_key(task), target)
        try:
            point = await points.mount_volume(task.id, name, file_system)
            mounted[mount.target] = point
            if mount.volume.subpath:
                await points.check_subpath(point, mount.volume.subpath)
            elif not mount.volume.no_copy:
                await points.populate(point, lower_dirs, target, task.team)
        except (VolumeError, OSError) as error:
            what = f"cannot mount volume {name} ({file_system.type} {file_system.device})"
            raise TaskFailure(f"{what}: {error}", types.FAILURE_REASON_MOUNT) from error
    return mounted


def build_mounts(
    task: objects.Task,
    image: ImageInfo,
    lower_dirs: Sequence[str],
    *,
    node: NodeFacts,
    volumes: VolumeStore,
    mounted: Mapping[str, Path],
    binds: Mapping[int, BindSource],
    has_quota: bool = False,
    copy_files: FileCopier | None = None,
) -> tuple[Mount, ...]:
    """Creates a task's volumes, and returns all the mounts for its container, sorted by target path.

    `mounted` has the mount points of images and of volumes with driver options, by target. `binds` has the checked
    sources of bind mounts, by position among the task's mounts. `copy_files` populates empty volumes from the image.

    Raises:
        TaskFailure: a source is missing or not usable, or the quota of the task's team allows no further volumes.
    """
    mounts: dict[str, Mount] = {}
    volume = partial(
        _volume, lower_dirs=lower_dirs, volumes=volumes, task=task, has_quota=has_quota, copy_files=copy_files
    )
    for position, mount in enumerate(task.spec.container.mounts):
        target = os.path.normpath(expand(mount.target, task, node))
        source = expand(mount.source, task, node)
        match mount.type:
            case types.MOUNT_TYPE_BIND if is_api_socket(mount):
                pass  # `TaskSockets` provides the mount for the Docker API socket.
            case types.MOUNT_TYPE_BIND:
                mounts[target] = bind_mount(mount, binds[position], target, is_on_only_node=task.is_on_only_node)
            case types.MOUNT_TYPE_TMPFS:
                mounts[target] = _tmpfs(mount, target)
            case types.MOUNT_TYPE_IMAGE:
                mounts[target] = _bind_part(str(mounted[mount.target]), mount.image.subpath, target, read_only=True)
            case types.MOUNT_TYPE_VOLUME:
                if not source:
                    source = anonymous_volume(task, target)
                if mount.target not in mounted:
                    _check_copy(volumes, source, task, node)
                mounts[target] = volume(mount, source, target, point=mounted.get(mount.target))
            case _:
                raise TaskFailure(
                    f"mount at {target}: this node cannot mount type {types.MountType.Name(mount.type)}",
                    types.FAILURE_REASON_MOUNT,
                )
    for target, source in volumes_by_target(task, image.config.volumes, node).items():
        if target not in mounts:
            _check_copy(volumes, source, task, node)
            mounts[target] = volume(types.Mount(), source, target)
    return tuple(mounts[target] for target in sorted(mounts))


def _tmpfs(mount: types.Mount, target: str) -> Mount:
    options = ["nosuid", "nodev", *map(tmpfs_option, mount.tmpfs.options)]
    if mount.tmpfs.size_bytes:
        options.append(f"size={mount.tmpfs.size_bytes}")
    if mount.tmpfs.mode:
        options.append(f"mode={mount.tmpfs.mode:o}")
    if mount.read_only:
        options.append("ro")
    return Mount(target, "tmpfs", options=tuple(options))


def _check_copy(volumes: VolumeStore, name: str, task: objects.Task, node: NodeFacts) -> None:
    """Raises `TaskFailure` if this node's copy of a volume is missing, outdated or unknown to the managers.

    The last case occurs just after a join, when the managers do not know yet which volumes this node has.
    """
    try:
        if name in task.expected_volumes or volumes.stale_below(name):
            volumes.require(name, task.expected_volumes.get(name, 0), node.hostname)
        elif volumes.is_kept(name):
            raise TaskFailure(
                f"{node.hostname} has an earlier copy of volume {name}, which the managers did not expect; "
                "orch volume ls shows whether the next task can use it",
                types.FAILURE_REASON_MOUNT,
            )
    except VolumeError as error:
        raise TaskFailure(str(error), types.FAILURE_REASON_MOUNT) from error


def _require_room(volumes: VolumeStore, name: str, team: str) -> None:
    """Raises `TaskFailure` if a new anonymous volume would exceed its team's quota on this node.

    The node enforces this quota, because only the node knows of an anonymous volume once its container is gone.
    """
    names = volumes.names(ANONYMOUS_PREFIX)
    if len(names) < defaults.QUOTA_VOLUME_COPIES or name in names:
        return
    count = sum(is_anonymous_of(team, each.name, each.labels) for each in volumes.list(ANONYMOUS_PREFIX))
    if count >= defaults.QUOTA_VOLUME_COPIES:
        why = f"the quota of team {team} allows no further anonymous volumes on this node"
        raise TaskFailure(f"{why}; remove the unused ones with orch volume prune", types.FAILURE_REASON_MOUNT)


def _volume(
    mount: types.Mount,
    name: str,
    target: str,
    *,
    lower_dirs: Sequence[str],
    volumes: VolumeStore,
    task: objects.Task,
    has_quota: bool,
    copy_files: FileCopier | None,
    point: Path | None = None,
) -> Mount:
    labels = dict(mount.volume.labels)
    if not mount.source:
        labels[ANONYMOUS_LABEL] = ""
    is_kept = bool(mount.source) or is_standalone(task) or task.keeps_anonymous_volumes
    if creator_key(name):
        # This label decides which team's quota counts the volume, so a spec must not set it.
        labels.pop(TEAM_LABEL, None)
        if is_kept and task.team:
            labels[TEAM_LABEL] = task.team
        if is_kept and has_quota:
            _require_room(volumes, name, task.team)
    try:
        volume = volumes.ensure(
            name,
            labels=labels,
            image_layers=lower_dirs,
            image_path=target,
            # `mount_volumes` has already populated a volume that has its own mount point.
            copy_files=None if mount.volume.no_copy or point is not None else copy_files,
            durable=is_kept,
            as_subvolume=name in task.btrfs_volumes,
        )
    except VolumeError as error:
        raise TaskFailure(f"mount at {target}: {error}", types.FAILURE_REASON_MOUNT) from error
    if mount.volume.subpath and point is None:
        if DIRECTORY_LABEL in labels:
            _create_subpath(volume.path, mount.volume.subpath)
        _check_subpath(volume.path, mount.volume.subpath, f"mount at {target}: volume {name}")
    return _bind_part(str(point or volume.path), mount.volume.subpath, target, read_only=mount.read_only)


def _bind_part(source: str, subpath: str, target: str, *, read_only: bool) -> Mount:
    return Mount(target, "bind", source, ("rbind", "ro" if read_only else "rw", "rprivate"), subpath=subpath)


def _create_subpath(directory: str, subpath: str) -> None:
    """Creates a missing subpath in the volume of a relative directory, as Compose does for a bind mount.

    Errors are left for `_check_subpath` to report.
    """
    with ExitStack() as descriptors, suppress(OSError, KernelError):
        parent = top = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        descriptors.callback(os.close, top)
        path = ""
        for name in subpath.split("/"):
            ensure_directory(name, parent)
            path += f"/{name}"
            parent = open_in_root(top, path, os.O_PATH)
            descriptors.callback(os.close, parent)


def _check_subpath(directory: str, subpath: str, what: str) -> None:
    """Checks that a mount's subpath exists in a volume's directory.

    This early check only serves to give a clear error. The runtime is responsible for resolving symlinks safely.

    Raises:
        TaskFailure: the subpath does not exist.
    """
    top = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.close(open_in_root(top, subpath, os.O_PATH))
    except KernelError as error:
        raise TaskFailure(
            f"{what} has no {subpath} ({os.strerror(error.number)}); create it first from a task that mounts "
            "the whole volume",
            types.FAILURE_REASON_MOUNT,
        ) from error
    finally:
        os.close(top)

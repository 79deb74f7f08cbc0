"""Mounts file systems for tasks on first use, and unmounts them when the last task releases them.

Each file system has a directory ``KEY`` with the mount point ``KEY/data``, and one file ``KEY/users/TASK`` for each
task that mounts it. So the reference counts survive an agent restart. These directories are outside the volume store
and are never removed recursively, so nothing here can delete remote data. Only `mount_helper` processes access a
mounted file system.
"""

import asyncio
import contextlib
import hashlib
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

from orch_agent.errors import HelperTimedOut, RelayFailed
from orch_agent.helpers.owners import CLUSTER, Owner
from orch_agent.helpers.process import start_helper
from orch_agent.volumes.errors import VolumeError
from orch_agent.volumes.messages import (
    MOUNT_HELPER,
    CheckSubpath,
    Mount,
    MountImage,
    MountLayer,
    MountRequest,
    Operation,
    Populate,
    Unmount,
)
from orch_agent.volumes.mount_table import mounted_paths
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import container_key
from orch_model.volumes.drivers import FileSystem
from orch_proto import defaults
from orch_proto.objects_pb2 import Task
from orch_support import loggers

log = loggers.get("volumes")
_IMAGE_PREFIX: Final = "image-"
#: The subdirectory with a file for each task that uses the mount. The name must stay, because earlier versions of the
#: agent have created it.
_TASK_FILES: Final = "users"
_EXIT_WAIT_S: Final = 1.0


class MountPoints:
    """Mounts file systems for tasks below `root`, and tracks which tasks use each mount.

    Each mount or unmount times out after `timeout_s` seconds.
    """

    def __init__(self, root: Path, timeout_s: float = defaults.VOLUME_MOUNT_TIMEOUT_MS / 1000) -> None:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._root = root.resolve()
        self._timeout_s = timeout_s
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def mount_volume(self, task_id: str, name: str, file_system: FileSystem) -> Path:
        """Mounts the file system that a volume's driver options describe for a task, and returns its mount point.

        Tasks share the mount if they use the same volume with the same options.

        Raises:
            VolumeError: the mount failed or timed out.
        """
        arguments = (file_system.type, file_system.device, file_system.options)
        key = hashlib.sha256(json.dumps([name, *arguments]).encode()).hexdigest()[:16]
        return await self._acquire(task_id, f"volume-{key}", Mount(*arguments))

    async def mount_image(self, task_id: str, image_id: str, layers: Sequence[str]) -> Path:
        """Mounts an image read-only for a task and returns the mount point. Layers are listed topmost first.

        Raises:
            VolumeError: the mount failed or timed out.
        """
        return await self._acquire(task_id, _IMAGE_PREFIX + image_id, MountImage(layers))

    async def mount_layer(self, task: Task, backing_file: Path, size_bytes: int) -> Path:
        """Mounts a file system of a fixed size for a writable layer, creating it if necessary. Returns its mount point.

        Raises:
            VolumeError: the node lacks mkfs.ext4, loop devices or permission to use them.
        """
        operation = MountLayer(str(backing_file), size_bytes, is_durable=is_standalone(task))
        return await self._acquire(task.id, f"layer-{container_key(task)}", operation)

    def layer_point(self, key: str) -> Path:
        """Returns the path at which `mount_layer` mounts the writable layer of the container with this key."""
        return self._root / f"layer-{key}" / "data"

    async def populate(self, point: Path, layers: Sequence[str], path: str, team: str = "") -> None:
        """Copies the directory `path` of an image into a mounted volume, if the volume is empty and writable.

        If the volume is a tmpfs, its files count against the quota of `team`.

        Raises:
            VolumeError: the copy failed or timed out.
        """
        async with self._lock(point.parent.name):
            owner = Owner(team, writes_task_files=True)
            await _run_helper(point, Populate(layers, path), defaults.VOLUME_COPY_TIMEOUT_MS / 1000, owner)

    async def check_subpath(self, point: Path, subpath: str) -> None:
        """Checks that a path exists in a mounted file system.

        Raises:
            VolumeError: the path does not exist, or the check timed out.
        """
        await _run_helper(point, CheckSubpath(subpath), self._timeout_s)

    def image_ids(self) -> set[str]:
        """Returns the IDs of the mounted images."""
        return {directory.name.removeprefix(_IMAGE_PREFIX) for directory in self._root.glob(f"{_IMAGE_PREFIX}*")}

    async def release(self, has_ended: Callable[[str], bool]) -> None:
        """Releases the mounts of ended tasks, and unmounts each file system that no task uses any more.

        `has_ended` is called with each task's ID. Failures to unmount are only logged.
        """
        for directory in list(self._root.iterdir()):
            for task_file in _task_files(directory):
                if has_ended(task_file.name):
                    task_file.unlink()
            # If an unused mount is locked, it is already being removed.
            if not _task_files(directory) and not self._lock(directory.name).locked():
                try:
                    await self._remove(directory)
                except (VolumeError, OSError) as error:
                    log.warning("volume.unmount_failed", path=str(directory), why=str(error))

    def _lock(self, key: str) -> asyncio.Lock:
        return self._locks.setdefault(key, asyncio.Lock())

    async def _acquire(self, task_id: str, key: str, operation: Operation) -> Path:
        task_files = self._root / key / _TASK_FILES
        point = self._root / key / "data"
        task_files.mkdir(parents=True, exist_ok=True)
        (task_files / task_id).touch()
        async with self._lock(key):
            if not await asyncio.to_thread(_mount_count, point):
                point.mkdir(exist_ok=True)
                await _run_helper(point, operation, self._timeout_s)
        return point

    async def _remove(self, directory: Path) -> None:
        point = directory / "data"
        async with self._lock(directory.name):
            # A helper left over from a killed agent may have mounted the file system a second time.
            for _ in range(await asyncio.to_thread(_mount_count, point)):
                await _run_helper(point, Unmount(), self._timeout_s)
            if not _task_files(directory):
                for empty in (point, directory / _TASK_FILES, directory):
                    with contextlib.suppress(FileNotFoundError):
                        empty.rmdir()


def _task_files(directory: Path) -> list[Path]:
    return list((directory / _TASK_FILES).glob("*"))


def _mount_count(point: Path) -> int:
    """Returns how many file systems are mounted at a path. It avoids stat(2), which would wait for a file server."""
    return mounted_paths().count(bytes(point))


async def _run_helper(point: Path, operation: Operation, timeout_s: float, owner: Owner = CLUSTER) -> None:
    request = MountRequest(str(point), operation)
    try:
        async with start_helper(
            MOUNT_HELPER, request, name="the mount helper", owner=owner, timeout_s=timeout_s, exit_wait_s=_EXIT_WAIT_S
        ) as helper:
            await helper.wait_until_done()
    except HelperTimedOut:
        raise VolumeError(f"timed out after {timeout_s:g} s", "check that this node can reach the server") from None
    except RelayFailed as error:
        advice = error.advice
        if error.code == "RESOURCE_EXHAUSTED" and isinstance(operation, Populate):
            advice = "set volume.nocopy to skip the image's files, or raise the quota"
        raise VolumeError(error.reason, advice) from error

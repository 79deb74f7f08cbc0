"""Mounts the file systems that a task needs on the node before its container exists."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from orch_agent.errors import TaskFailure
from orch_agent.task.images import TaskImages
from orch_agent.task.policy import TaskPolicy
from orch_agent.task.setup import mounts
from orch_agent.volumes.errors import VolumeError
from orch_agent.volumes.mount_points import MountPoints
from orch_images.layers.snapshots import Snapshots
from orch_images.model import ImageInfo
from orch_model.images.image_mounts import image_mounts, mounted_image
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import NodeFacts, container_key
from orch_model.volumes.drivers import file_system_of
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_support import loggers

log = loggers.get("task")


@dataclass(slots=True)
class NodeMounts:
    """The file systems that are mounted on the node for a task."""

    #: The mount points on the node, by their target paths in the container.
    points: dict[str, Path] = field(default_factory=dict)
    #: The layers of each mounted image, topmost first, by its mount point.
    image_layers: dict[Path, Sequence[str]] = field(default_factory=dict)


class TaskMounter:
    """Mounts a task's image mounts, volumes with driver options and fixed-size writable layer on the node."""

    def __init__(
        self,
        *,
        node: Callable[[], NodeFacts],
        images: TaskImages,
        snapshots: Snapshots,
        mount_points: MountPoints,
        policy: TaskPolicy,
    ) -> None:
        self._node = node
        self._images = images
        self._snapshots = snapshots
        self._mount_points = mount_points
        self._policy = policy

    async def mount(self, task: objects.Task, image: ImageInfo) -> NodeMounts:
        """Mounts the images, volumes with driver options and fixed-size writable layer that a task needs.

        Raises:
            TaskFailure: a mount failed.
        """
        mounted = await self._mount_images(task)
        mounted.points |= await self._mount_volumes(task, image)
        mounted.points |= await self.mount_layer(task)
        return mounted

    async def unmount(self, task: objects.Task) -> None:
        """Releases the mounts that `mount` made for a task, and unmounts each one that no other task uses."""
        if task.spec.container.mounts or task.spec.container.storage_size_bytes:
            await self._mount_points.release(lambda task_id: task_id == task.id)

    async def _mount_images(self, task: objects.Task) -> NodeMounts:
        """Fetches and mounts the images of a task's image mounts."""
        mounted = NodeMounts()
        for mount in image_mounts(task.spec.container):
            image_task = objects.Task(id=task.id, stack_id=task.stack_id)
            image_task.spec.container.CopyFrom(mounted_image(task.spec.container, mount))
            image = await self._images.ensure(image_task, self._policy.check)
            layers = await asyncio.to_thread(self._images.use, image, task)
            try:
                point = await self._mount_points.mount_image(task.id, image.id, layers)
                if mount.image.subpath:
                    await self._mount_points.check_subpath(point, mount.image.subpath)
            except (VolumeError, OSError) as error:
                raise TaskFailure(f"cannot mount image {mount.source}: {error}", types.FAILURE_REASON_MOUNT) from error
            mounted.points[mount.target] = point
            mounted.image_layers[point] = layers
        return mounted

    async def _mount_volumes(self, task: objects.Task, image: ImageInfo) -> dict[str, Path]:
        if not any(map(file_system_of, task.spec.container.mounts)):
            return {}
        await asyncio.to_thread(self._policy.check, task)
        layers = await asyncio.to_thread(self._images.use, image, task)
        return await mounts.mount_volumes(task, layers, node=self._node(), points=self._mount_points)

    async def mount_layer(self, task: objects.Task) -> dict[str, Path]:
        """Mounts a file system of size `storage_opt.size` to contain the task's writable layer.

        Returns its mount point under the key "/", or an empty dict if nothing was mounted. In that case, any size limit
        is enforced by monitoring the layer instead.
        """
        size_bytes = task.spec.container.storage_size_bytes
        if not size_bytes:
            return {}
        key = container_key(task)
        backing_file = self._snapshots.backing_file(key)
        if self._snapshots.upper(key).exists():
            return {}  # An earlier run of the container has already written its layer to a plain directory.
        try:
            return {"/": await self._mount_points.mount_layer(task, backing_file, size_bytes)}
        except VolumeError as error:
            # The container's files are in the backing file, and it must not start without them.
            if is_standalone(task) and backing_file.exists():
                message = f"cannot mount the container's files ({backing_file}): {error}"
                raise TaskFailure(message, types.FAILURE_REASON_MOUNT) from error
            log.warning("task.no_hard_disk_limit", task=task.id, why=str(error), instead="the layer is monitored")
            return {}

"""Decides how long the writable layers and anonymous volumes of tasks stay on this node.

A service's task loses its layer when it ends, and its anonymous volumes unless its replica keeps them. Its log stays;
see `orch_agent.logs`. A standalone container keeps all three between its runs; see `kept_containers`.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable
from functools import partial
from pathlib import Path

from orch_agent.assignments import AssignedObjects
from orch_agent.logs.log_store import LogStore
from orch_agent.task.kept_containers import KeptContainer, KeptContainers
from orch_agent.task.orphans import check_not_orphaned, move_to_volume
from orch_agent.volumes.errors import VolumeInUse, VolumeNotFound
from orch_agent.volumes.mount_points import MountPoints
from orch_agent.volumes.store import VolumeStore
from orch_images.layers.snapshots import Snapshots
from orch_images.model import ImageInfo
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import NodeFacts, container_key, volumes_by_target
from orch_model.volumes.anonymous import anonymous_prefix
from orch_proto import objects_pb2 as objects
from orch_support import loggers
from orch_support.cancellation import TaskGroup

log = loggers.get("task")


class TaskStorage:
    """Locates and removes the data that tasks keep on the node's disk: writable layers, anonymous volumes and logs.

    Args:
        node: returns the facts about this node, such as its ID.
        assigned: returns the node's current assignments.
        snapshots, volumes, containers, mount_points, logs: the node's stores.
        mounting_tasks: returns the tasks and containers that mount a volume.
    """

    def __init__(
        self,
        *,
        node: Callable[[], NodeFacts],
        assigned: Callable[[], AssignedObjects],
        snapshots: Snapshots,
        volumes: VolumeStore,
        containers: KeptContainers,
        mount_points: MountPoints,
        mounting_tasks: Callable[[str], list[str]],
        logs: LogStore,
    ) -> None:
        self._node = node
        self._assigned = assigned
        self.snapshots = snapshots
        self.volumes = volumes
        self.containers = containers
        self._mount_points = mount_points
        self._mounting_tasks = mounting_tasks
        self.logs = logs

    def writable_layer(self, task: objects.Task) -> Path:
        """Returns the directory of a prepared task's writable layer."""
        upper = self.snapshots.upper(container_key(task))
        if upper.exists():
            return upper
        # A layer of a fixed size is on a file system of its own.
        return self._mount_points.layer_point(container_key(task)) / upper.name

    async def keep(self, task: objects.Task, image: ImageInfo) -> None:
        """Saves the record that makes the node keep a standalone container's files after the current run ends.

        Raises:
            TaskFailure: the container was orphaned earlier, and its files have been moved to a volume.
        """
        key = container_key(task)
        if key not in self.containers.records:
            await asyncio.to_thread(check_not_orphaned, key, self.volumes)
        volumes = sorted(volumes_by_target(task, image.config.volumes, self._node()).values())
        before = self.containers.records.get(key)
        assigned_in = before.assigned_in if before else self._assigned_in()
        kept = KeptContainer(task.service_name, image.id, volumes, task.spec.standalone.auto_remove, assigned_in)
        await self.containers.save(key, kept)

    def release(self, task: objects.Task, kept: Collection[str] = ()) -> None:
        """Removes the writable layer and anonymous volumes of a service's finished task. This call blocks.

        The volumes in `kept` stay. Does nothing for a standalone container, which keeps its files between runs.
        """
        if is_standalone(task):
            return
        try:
            self.snapshots.remove(task.id)
            # Keep the volumes that a standalone container has taken over with --volumes-from.
            self._remove_anonymous_volumes(task.id, lambda name: list(self.containers.mounting_containers(name)), kept)
        except OSError as error:  # The disk has failed. `sweep` removes the files when orchd next starts.
            log.warning("task.files_not_removed", task=task.id, why=str(error))

    def retain_containers(self, local: Iterable[objects.Task], group: TaskGroup) -> None:
        """Starts removing the files of standalone containers that no longer have a task on this node.

        A container is kept if the leader has assigned a task of it, or if one of its tasks is among `local`.
        """
        if self.containers.records:
            keys = set(map(container_key, self._assigned().tasks.values()))
            assigned_in = self._assigned_in()
            self.containers.note_assigned(keys, assigned_in, group)
            delete = partial(self._delete_container, assigned_in, self._assigned().removed_containers)
            self.containers.retain(keys.union(map(container_key, local)), group, delete)

    def _assigned_in(self) -> str:
        return f"{self._node().id}/{self._assigned().leadership_id}"

    async def sweep_mounts(self, live: Collection[str]) -> None:
        """Releases the mounts that were left behind, before an agent restart, for tasks that no longer exist.

        `live` has the IDs of the existing tasks, and may grow while this runs.
        """
        await self._mount_points.release(lambda task_id: task_id not in live)

    def sweep(self, live: Collection[str]) -> None:
        """Removes the root file systems of all tasks whose IDs are not in `live`, except for standalone containers."""
        self.snapshots.sweep({*live, *self.containers.records})

    def _delete_container(self, assigned_in: str, removed: Collection[str], key: str, container: KeptContainer) -> None:
        if container.assigned_in != assigned_in and key not in removed:
            # This leader knows nothing of the container, so the cluster may have been restored from a backup that lacks
            # it. Save the container's files in a volume instead of deleting them.
            parts = {"layer": self.snapshots.upper(key).parent, "log": self.logs.path(key).parent}
            move_to_volume(key, container.name, parts, self.volumes)
            self.logs.remove(key)
            return
        self.snapshots.remove(key)
        self.logs.remove(key)
        if container.auto_remove:
            self._remove_anonymous_volumes(key, self._mounting_tasks)

    def _remove_anonymous_volumes(
        self, key: str, mounting_tasks: Callable[[str], list[str]], kept: Collection[str] = ()
    ) -> None:
        for name in set(self.volumes.names(anonymous_prefix(key))).difference(kept):
            with contextlib.suppress(VolumeNotFound, VolumeInUse):
                self.volumes.remove(name, mounting_tasks=mounting_tasks)

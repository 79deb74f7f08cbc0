"""Finds the images, containers, networks and volumes that the node's tasks still use, so that nothing removes them."""

from collections.abc import Callable, Collection
from weakref import WeakKeyDictionary

from orch_agent.task.controller import TaskController
from orch_agent.task.kept_containers import KeptContainers
from orch_agent.task.setup.mounts import named_volumes
from orch_agent.volumes.mount_points import MountPoints
from orch_agent.worker.worker import Worker
from orch_model.templates.placeholders import NodeFacts, container_key, slot_name
from orch_model.volumes.anonymous import anonymous_prefix
from orch_proto.objects_pb2 import Task


class InUse:
    """Reports which images, containers and volumes the node's current tasks and standalone containers use.

    Its methods may be called from any thread. `worker` is a function because the worker is created after this object.
    """

    def __init__(
        self,
        node: Callable[[], NodeFacts],
        worker: Callable[[], Worker],
        containers: KeptContainers,
        mount_points: MountPoints,
    ) -> None:
        self._node = node
        self._worker = worker
        self._containers = containers
        self._mount_points = mount_points
        #: The inputs and the result of each task's last `named_volumes`. Templates take milliseconds to render.
        self._named: WeakKeyDictionary[TaskController, tuple[object, frozenset[str]]] = WeakKeyDictionary()

    def images(self) -> set[str]:
        """Returns the IDs of the images that are in use by tasks, standalone containers or mounts."""
        kept = {container.image_id for container in list(self._containers.records.values())}
        live = {each.image_id for each in list(self._worker().controllers.values()) if not each.is_cleaned_up}
        return (self._mount_points.image_ids() | kept | live) - {""}

    def containers(self) -> set[str]:
        """Returns the `container_key` of each container whose task has not been cleaned up yet."""
        return {
            container_key(each.task) for each in list(self._worker().controllers.values()) if not each.is_cleaned_up
        }

    def attached_tasks(self) -> list[str]:
        """Returns the IDs of the tasks that have not finished, and so still need their networks."""
        return [task_id for task_id, each in list(self._worker().controllers.items()) if not each.is_finished]

    def used_by(self, volume: str) -> list[str]:
        """Returns the names of the unfinished tasks and the standalone containers that mount a volume.

        Stopped standalone containers are included.
        """
        return self.users([volume])[volume]

    def users(self, volumes: Collection[str]) -> dict[str, list[str]]:
        """Returns the result of `used_by` for each volume. It examines each task once, not once per volume."""
        found = {}
        for volume, tasks in self._mounting_tasks(volumes).items():
            kept = self._containers.mounting_containers(volume)
            if kept:
                for task in list(self._worker().assigned.tasks.values()):
                    if task.service_id in kept:
                        kept[task.service_id] = task.service_name  # The container may have been renamed.
            found[volume] = sorted({*tasks, *kept.values()})
        return found

    def mounting_tasks(self, volume: str) -> list[str]:
        """Returns the names of the unfinished tasks that mount a volume."""
        return sorted(self._mounting_tasks([volume])[volume])

    def _mounting_tasks(self, volumes: Collection[str]) -> dict[str, list[str]]:
        found: dict[str, list[str]] = {volume: [] for volume in volumes}
        for controller in list(self._worker().controllers.values()):
            # A stack is reported as removed before its finished tasks are cleaned up, so finished tasks must not count.
            if controller.is_finished:
                continue
            task = controller.task
            own_prefix = anonymous_prefix(container_key(task))
            names = self.named_volumes(task).union(task.anonymous_volumes.values())
            for volume, tasks in found.items():
                if volume in names or volume.startswith(own_prefix):
                    tasks.append(slot_name(task))
        return found

    def named_volumes(self, task: Task) -> frozenset[str]:
        """Returns the names of the volumes that a task mounts, with templates expanded.

        Anonymous volumes may be missing from the result, which is harmless because they have no policies.
        """
        node = self._node()
        controller = self._worker().controllers.get(task.id)
        if controller is None:
            return frozenset(named_volumes(task, node))
        # The volumes that were actually prepared may have other names, if a template used an earlier name of the node.
        prepared = controller.prepared.volumes if controller.prepared else {}
        inputs = (task, node, prepared)
        last_inputs, names = self._named.get(controller, (None, frozenset[str]()))
        if inputs != last_inputs:
            names = frozenset(named_volumes(task, node).union(prepared.values()))
        # Store the inputs even if they are equal, because identical objects compare faster next time.
        self._named[controller] = (inputs, names)
        return names

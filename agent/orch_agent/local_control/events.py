"""Turns the status changes of this node's tasks into Docker's events, and records those of its images and volumes."""

import asyncio
from collections.abc import Iterator, Mapping
from pathlib import Path
from signal import SIGKILL
from typing import Final

from orch_agent.local_control.event_history import EventHistory
from orch_agent.local_control.scope import stack_of
from orch_agent.task.controller import TaskController
from orch_model.events import container_event
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import container_id, container_key
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ObjectEvent
from orch_proto.objects_pb2 import Network, Task
from orch_support.clock import now_unix_ms

_HEALTH: Final = {types.HEALTH_STATE_HEALTHY: "healthy", types.HEALTH_STATE_UNHEALTHY: "unhealthy"}


class ContainerEventRecorder:
    """Records the events of this node's containers, and of the images, volumes and networks that they use."""

    def __init__(self, state_dir: Path) -> None:
        self.history = EventHistory(state_dir)
        #: Set, and then replaced with a new event, whenever a task changes.
        self.next_change = asyncio.Event()
        self._statuses: dict[str, types.TaskStatus] = {}
        #: The latest task of each container. A standalone container has one task per run.
        self._latest_tasks: dict[str, str] = {}
        #: The networks that each running task is connected to, by task ID and then by network ID.
        self._networks: dict[str, Mapping[str, Network]] = {}
        self._started_at_unix_ms = now_unix_ms()
        self._loop = asyncio.get_running_loop()

    def image_changed(self, action: str, subject: str, attributes: Mapping[str, str]) -> None:
        """Records an image event, such as a pull or a tag. This method is thread-safe."""
        event = ObjectEvent(kind=types.OBJECT_KIND_IMAGE, action=action, id=subject, attributes=attributes)
        self._loop.call_soon_threadsafe(self.history.add, event)

    def volume_changed(self, action: str, name: str, details: Mapping[str, str]) -> None:
        """Records a volume event from the `VolumeStore`, such as a creation or a prune. This method is thread-safe."""
        event = ObjectEvent(kind=types.OBJECT_KIND_VOLUME, action=action, id=name, name=name)
        event.stack = details.get(NAMESPACE_LABEL, "")
        event.attributes.update({"driver": "local"} if name else details)  # a prune names no volume
        self._loop.call_soon_threadsafe(self.history.add, event)

    def task_changed(self, controller: TaskController, status: types.TaskStatus) -> None:
        """Compares a task's new status with its previous one, and records Docker events such as start and die."""
        task = controller.task
        old = self._statuses.get(task.id)
        if old is None:
            # A container that was adopted after a restart of the agent is not new, so it gets no start event. It may
            # have exited since the restart, though.
            exited_now = status.container.finished_at_unix_ms >= self._started_at_unix_ms
            old = types.TaskStatus(container=status.container, health=status.health) if exited_now else status
        self._statuses[task.id] = status
        if _exists(task, status) and container_key(task) not in self._latest_tasks:
            self._latest_tasks[container_key(task)] = task.id
            if not _exists(task, old):
                self.record(task, status, "create")
        if status.HasField("container"):
            self._latest_tasks[container_key(task)] = task.id
            self._record_uses(controller, old, status)
        for action in _actions(task, old, status):
            self.record(task, status, action)
        self._notify()

    def _record_uses(self, controller: TaskController, old: types.TaskStatus, new: types.TaskStatus) -> None:
        """Records the network connect and disconnect events, and the volume mount and unmount events, of a container.

        The events carry the task's stack and team, so that they are visible to the users who may see the container.
        """
        task = controller.task
        has_started = not old.HasField("container")
        if old.state >= types.TASK_STATE_COMPLETE:
            return
        is_running = new.state < types.TASK_STATE_COMPLETE

        def record(kind: types.ObjectKind.ValueType, action: str, subject: str, attributes: Mapping[str, str]) -> None:
            event = ObjectEvent(
                kind=kind, action=action, id=subject, name=task.service_name, stack=stack_of(task), team=task.team
            )
            event.attributes.update({"container": container_id(task), **attributes})
            self.history.add(event)

        before = self._networks.pop(task.id, {} if has_started else controller.dependencies.networks)
        now = controller.dependencies.networks if is_running else {}
        if now:
            self._networks[task.id] = now
        for key in sorted(before.keys() ^ now.keys()):
            spec = (now.get(key) or before[key]).spec
            attributes = {"name": spec.annotations.name, "type": spec.driver or "overlay"}
            record(types.OBJECT_KIND_NETWORK, "connect" if key in now else "disconnect", key, attributes)
        if not controller.prepared:
            return
        for target, name in controller.prepared.volumes.items():
            if has_started:
                is_writable = not any(each.read_only and each.target == target for each in task.spec.container.mounts)
                how = {"destination": target, "propagation": "", "read/write": str(is_writable).lower()}
                record(types.OBJECT_KIND_VOLUME, "mount", name, {"driver": "local", **how})
            if not is_running:
                record(types.OBJECT_KIND_VOLUME, "unmount", name, {"driver": "local"})

    def task_updated(self, old: Task, new: Task) -> None:
        """Records a rename or update event if a standalone container's name, resources or restart policy has changed.

        The change arrives for each of the container's tasks, so only the latest task produces an event.
        """
        if not is_standalone(new) or self._latest_tasks.get(container_key(new), new.id) != new.id:
            return
        if old.service_name != new.service_name:
            self.record(new, new.status, "rename", {"oldName": f"/{old.service_name}"})
        if (old.spec.resources, old.spec.restart) != (new.spec.resources, new.spec.restart):
            self.record(new, new.status, "update")

    def task_removed(self, task: Task) -> None:
        """Forgets a task that has left the node, and records a destroy event if it was its container's latest task."""
        status = self._statuses.pop(task.id, task.status)
        if self._latest_tasks.get(container_key(task)) == task.id:
            del self._latest_tasks[container_key(task)]
            self.record(task, status, "destroy")
        self._notify()

    def record(
        self, task: Task, status: types.TaskStatus, action: str, attributes: Mapping[str, str] | None = None
    ) -> None:
        """Adds a Docker event with the given action, such as "start", for a task's container to the history."""
        event = container_event(task, status, action)
        event.attributes.update(attributes or {})
        self.history.add(event)

    def _notify(self) -> None:
        self.next_change.set()
        self.next_change = asyncio.Event()


def _exists(task: Task, status: types.TaskStatus) -> bool:
    """Returns whether Docker's clients would say that a task's container has been created."""
    return status.HasField("container") or (is_standalone(task) and status.state == types.TASK_STATE_READY)


def _actions(task: Task, old: types.TaskStatus, new: types.TaskStatus) -> Iterator[str]:
    if not new.HasField("container"):
        return
    requested = task.spec.standalone
    if not old.HasField("container"):
        yield "start"
        if requested.is_restart and not task.runs.restarts:  # The user restarted the container, not the restart policy.
            yield "restart"
    if new.health.state != old.health.state and new.health.state in _HEALTH:
        yield f"health_status: {_HEALTH[new.health.state]}"
    has_died_of_oom = new.container.oom_killed and not old.container.oom_killed
    # The OOM kill of the main process may already have been reported while the task was running.
    if new.oom_kills > old.oom_kills or (has_died_of_oom and not old.oom_kills):
        yield "oom"
    if old.state < types.TASK_STATE_COMPLETE <= new.state:
        yield "die"
        has_no_grace = requested.HasField("stop_grace_ms") and not requested.stop_grace_ms
        is_killed = requested.stop_signal == SIGKILL and has_no_grace
        if new.state == types.TASK_STATE_SHUTDOWN and not is_killed:
            yield "stop"
    elif new.paused != old.paused:
        yield "pause" if new.paused else "unpause"

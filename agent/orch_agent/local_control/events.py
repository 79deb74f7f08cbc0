"""Turns the status changes of this node's tasks into Docker's container events."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from typing import Final

from orch_agent.local_control.event_history import EventHistory
from orch_model.events import container_event
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import container_key
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Task
from orch_support.clock import now_unix_ms

_HEALTH: Final = {types.HEALTH_STATE_HEALTHY: "healthy", types.HEALTH_STATE_UNHEALTHY: "unhealthy"}


class ContainerEventRecorder:
    """Records the events of this node's containers."""

    def __init__(self) -> None:
        self.history = EventHistory()
        #: Set, and then replaced with a new event, whenever a task changes.
        self.next_change = asyncio.Event()
        self._statuses: dict[str, types.TaskStatus] = {}
        #: The latest task of each container. A standalone container has one task per run.
        self._latest_tasks: dict[str, str] = {}
        self._started_at_unix_ms = now_unix_ms()

    def task_changed(self, task: Task, status: types.TaskStatus) -> None:
        """Records what has happened since the task's previous status."""
        old = self._statuses.get(task.id)
        if old is None:
            # An adopted container is not new, but it may have exited just now.
            exited_now = status.container.finished_at_unix_ms >= self._started_at_unix_ms
            old = types.TaskStatus(container=status.container, health=status.health) if exited_now else status
        self._statuses[task.id] = status
        for action in _actions(old, status):
            if action != "create" or container_key(task) not in self._latest_tasks:
                self.record(task, status, action)
        if status.HasField("container"):
            self._latest_tasks[container_key(task)] = task.id
        self._notify()

    def task_updated(self, old: Task, new: Task) -> None:
        """Records that a standalone container has been renamed or updated. Each of its tasks is changed."""
        if not is_standalone(new) or self._latest_tasks.get(container_key(new), new.id) != new.id:
            return
        if old.service_name != new.service_name:
            self.record(new, new.status, "rename", {"oldName": f"/{old.service_name}"})
        if (old.spec.resources, old.spec.restart) != (new.spec.resources, new.spec.restart):
            self.record(new, new.status, "update")

    def task_removed(self, task: Task) -> None:
        """Records that a task has been removed from the node."""
        status = self._statuses.pop(task.id, task.status)
        if self._latest_tasks.get(container_key(task)) == task.id:
            del self._latest_tasks[container_key(task)]
            self.record(task, status, "destroy")
        self._notify()

    def record(
        self, task: Task, status: types.TaskStatus, action: str, attributes: Mapping[str, str] | None = None
    ) -> None:
        """Records one event of a task's container."""
        event = container_event(task, status, action)
        event.attributes.update(attributes or {})
        self.history.add(event)

    def _notify(self) -> None:
        self.next_change.set()
        self.next_change = asyncio.Event()


def _actions(old: types.TaskStatus, new: types.TaskStatus) -> Iterator[str]:
    if not new.HasField("container"):
        return
    if not old.HasField("container"):
        yield from ("create", "start")
    if new.health.state != old.health.state and new.health.state in _HEALTH:
        yield f"health_status: {_HEALTH[new.health.state]}"
    if new.oom_kills > old.oom_kills or (new.container.oom_killed > old.container.oom_killed and not old.oom_kills):
        yield "oom"
    if old.state < types.TASK_STATE_COMPLETE <= new.state:
        yield from ("die", "stop") if new.state == types.TASK_STATE_SHUTDOWN else ("die",)
    elif new.paused != old.paused:
        yield "pause" if new.paused else "unpause"

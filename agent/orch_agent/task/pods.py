"""Orders the starts and stops of the tasks that share a network namespace. See docs/decisions/0089-pods.md.

A sidecar starts once its target is up, and the target counts as running once its sidecars do. The target leaves the
load balancers first, and stops last. When it exits unasked, the supervisor kills its sidecars, with or without an
agent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from weakref import WeakValueDictionary

from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Task
from orch_support.waiting import wait_until

#: The links of a node by task ID. A sidecar may be assigned before its target, and then keeps that one's link alive.
PodLinks = WeakValueDictionary[str, "PodLink"]


class PodLink:
    """What a task's target and sidecars know about it. Most tasks have neither."""

    def __init__(self) -> None:
        #: Set when the leader changes the task, or its pod changes.
        self.changed = asyncio.Event()
        self.target: PodLink | None = None
        #: The sidecars whose containers run, by task ID.
        self.running: dict[str, PodLink] = {}
        #: The container's main process once it is started and healthy, otherwise 0.
        self.pid = 0
        self.task = Task()
        #: The addresses of its host name, unless it is a sidecar.
        self.own_addresses: list[str] = []
        #: Whether its sidecars have been told to stop.
        self.is_closing = False
        #: Whether its container is gone.
        self.is_over = False
        self._has_started = False
        self.sidecars: set[PodLink] = set()
        #: The latest task of each sidecar that has yet to run, by service name.
        self.awaited: dict[str, PodLink] = {}
        self._on_complete: Callable[[], None] | None = None

    @staticmethod
    def of(task: Task, status: types.TaskStatus, links: PodLinks, *, has_container: bool) -> PodLink:
        """Returns the link of a new or adopted task, and introduces it to its target."""
        link = links.setdefault(task.id, PodLink())
        if task.target_task_id:
            link.target = links.setdefault(task.target_task_id, PodLink())
            link.target.sidecars.add(link)
            link.target.awaited[task.service_name] = link
        link.update(task)
        if has_container:
            link.started()
        if status.state == types.TASK_STATE_RUNNING:
            link.up(status.container.pid, lambda: None)
            link.release_target()
        elif status.state > types.TASK_STATE_RUNNING:
            link.ended(status.state)
        return link

    @property
    def addresses(self) -> list[str]:
        """The addresses of every host name in the pod."""
        return self.own_addresses if self.target is None else self.target.addresses

    @property
    def main_task(self) -> Task:
        """The task that has the network namespace and the addresses. It is empty until that task is assigned."""
        return self.task if self.target is None else self.target.main_task

    @property
    def may_start(self) -> bool:
        """Whether the task has no target, or one that is up."""
        if self.target is None:
            return True
        return bool(self.target.pid) and not self.target.is_closing

    @property
    def must_stop(self) -> bool:
        """Whether its target has ended, or is waiting for it to stop."""
        if self.target is None:
            return False
        return self.target.is_over or (self.target.is_closing and self._has_started)

    def update(self, task: Task) -> None:
        """Notes a change by the leader, such as a new desired state or new limits."""
        self.task = task
        self.changed.set()
        if task.desired_state == types.TASK_STATE_REMOVE:
            self.release_target()

    def started(self) -> None:
        """Notes that the task's container is being created."""
        self._has_started = True
        if self.target is not None:
            self.target.running[self.task.id] = self

    def up(self, pid: int, on_complete: Callable[[], None]) -> list[str]:
        """Lets the sidecars start, and calls `on_complete` once they have run. Returns the names of those awaited."""
        self.pid = pid
        self._on_complete = on_complete
        self.notify()
        return sorted(self.awaited)

    def release_target(self) -> None:
        """Notes that the target need not wait for this task to run."""
        if self.target is not None and self.target.awaited.get(self.task.service_name) is self:
            del self.target.awaited[self.task.service_name]
            self.target.notify()

    def close(self) -> None:
        """Tells the sidecars to stop."""
        self.is_closing = True
        self._on_complete = None
        self.notify()

    def ended(self, state: types.TaskState.ValueType = types.TASK_STATE_FAILED) -> None:
        """Notes that the container is gone. The target of a task that has failed waits for its replacement."""
        self.is_over = True
        self.close()
        self.awaited.clear()
        if self.target is not None:
            self.target.sidecars.discard(self)
            self.target.running.pop(self.task.id, None)
            self.target.changed.set()
        if state in (types.TASK_STATE_COMPLETE, types.TASK_STATE_SHUTDOWN):
            self.release_target()

    async def wait_for_turn(self) -> None:
        """Keeps a sidecar serving while its stopping target drains the pod's connections."""
        target = self.target
        if target is not None and target.task.desired_state > types.TASK_STATE_RUNNING:
            await wait_until(lambda: target.is_closing or self.is_over, self.changed)

    async def stop_sidecars(self) -> None:
        """Returns once the sidecars have stopped, each within its own grace period."""
        self.close()
        await wait_until(lambda: not self.running or self.is_over, self.changed)

    def notify(self) -> None:
        """Wakes whoever waits for this task, and completes its start if no sidecar is awaited."""
        for link in (self, *self.sidecars):
            link.changed.set()
        on_complete = self._on_complete
        if not self.awaited and on_complete is not None:
            self._on_complete = None
            on_complete()

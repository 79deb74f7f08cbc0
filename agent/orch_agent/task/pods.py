"""Orders the starts and stops of the tasks in a pod. See docs/decisions/0089-pods.md.

A sidecar joins the network namespace of another task, its target. The sidecar starts once its target is up, and the
target counts as running once its sidecars run. The target leaves the load balancers first, and stops last. If the
target exits unexpectedly, the supervisor kills its sidecars, even while the agent is down.
"""

import asyncio
from collections.abc import Callable
from weakref import WeakValueDictionary

from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Task
from orch_support.waiting import wait_until

#: The pod links of a node's tasks, by task ID. If a sidecar is assigned before its target, the sidecar's reference
#: keeps the target's link alive.
PodLinks = WeakValueDictionary[str, "PodLink"]


class PodLink:
    """The state that one task shares with the other tasks of its pod, to coordinate their starts and stops.

    It links the task to its sidecars and, if the task is a sidecar, to the target whose network namespace it joins.
    Every task has a link, although most tasks have neither a target nor sidecars.
    """

    def __init__(self) -> None:
        #: Set when the leader changes the task, or its pod changes.
        self.changed = asyncio.Event()
        self.target: PodLink | None = None
        #: The sidecars whose containers run, by task ID.
        self.running: dict[str, PodLink] = {}
        #: The PID of the container's main process once the container is started and healthy, otherwise 0.
        self.pid = 0
        self.task = Task()
        #: The IP addresses to which the task's host name resolves. Not used for a sidecar.
        self.own_addresses: list[str] = []
        #: Whether the task's sidecars have been told to stop.
        self.is_closing = False
        #: Whether the task has ended or its container has exited.
        self.is_over = False
        self._has_started = False
        self.sidecars: set[PodLink] = set()
        #: The sidecars that this task waits for before it counts as running: the latest task of each, by service name.
        self.awaited: dict[str, PodLink] = {}
        self._on_complete: Callable[[], None] | None = None

    @staticmethod
    def of(task: Task, status: types.TaskStatus, links: PodLinks, *, has_container: bool) -> PodLink:
        """Returns the pod link of a new or adopted task, and registers a sidecar with its target.

        The link is created in `links` if necessary, and is brought up to date with `status` and `has_container`.
        """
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
        """The IP addresses of the pod's main task, to which the host name of every task in the pod resolves."""
        return self.own_addresses if self.target is None else self.target.addresses

    @property
    def main_task(self) -> Task:
        """The pod's main task, which owns the network namespace. An empty `Task` until that task is assigned."""
        return self.task if self.target is None else self.target.main_task

    @property
    def may_start(self) -> bool:
        """Whether the pod lets this task start: the task is not a sidecar, or its target is up and not stopping."""
        if self.target is None:
            return True
        return bool(self.target.pid) and not self.target.is_closing

    @property
    def must_stop(self) -> bool:
        """Whether this task is a sidecar that must stop, because its target has ended or is waiting for it to stop."""
        if self.target is None:
            return False
        return self.target.is_over or (self.target.is_closing and self._has_started)

    def update(self, task: Task) -> None:
        """Stores a new version of the task from the leader, and wakes the task's controller."""
        self.task = task
        self.changed.set()
        if task.desired_state == types.TASK_STATE_REMOVE:
            self.release_target()

    def started(self) -> None:
        """Notes that the task's container is being created, which makes a sidecar count as running for its target."""
        self._has_started = True
        if self.target is not None:
            self.target.running[self.task.id] = self

    def up(self, pid: int, on_complete: Callable[[], None]) -> list[str]:
        """Notes that the task's container is up, which lets its sidecars start.

        Args:
            pid: the container's main process.
            on_complete: called once all sidecars are running, or at once if there are none to wait for.

        Returns:
            The service names of the sidecars that are not running yet.
        """
        self.pid = pid
        self._on_complete = on_complete
        self.notify()
        return sorted(self.awaited)

    def release_target(self) -> None:
        """Tells this sidecar's target to stop waiting for the sidecar to run. Does nothing for other tasks."""
        if self.target is not None and self.target.awaited.get(self.task.service_name) is self:
            del self.target.awaited[self.task.service_name]
            self.target.notify()

    def close(self) -> None:
        """Tells this task's sidecars to stop, without waiting for them."""
        self.is_closing = True
        self._on_complete = None
        self.notify()

    def ended(self, state: types.TaskState.ValueType = types.TASK_STATE_FAILED) -> None:
        """Notes that the task has ended in `state`, which tells its sidecars to stop and unlinks it from its target.

        If a sidecar fails while its target is waiting for it to run, the target keeps waiting for the sidecar's
        replacement.
        """
        self.is_over = True
        self.close()
        self.awaited.clear()
        if self.target is not None:
            self.target.sidecars.discard(self)
            self.target.running.pop(self.task.id, None)
            self.target.changed.set()
        if state in (types.TASK_STATE_COMPLETE, types.TASK_STATE_SHUTDOWN):
            self.release_target()

    async def wait_for_target_drain(self) -> None:
        """Delays a sidecar's stop while its target, which is also stopping, drains the pod's connections.

        Returns at once if the task is not a sidecar, or if its target is not stopping.
        """
        target = self.target
        if target is not None and target.task.desired_state > types.TASK_STATE_RUNNING:
            await wait_until(lambda: target.is_closing or self.is_over, self.changed)

    async def stop_sidecars(self) -> None:
        """Tells this task's sidecars to stop, and waits until they have stopped, each within its own grace period."""
        self.close()
        await wait_until(lambda: not self.running or self.is_over, self.changed)

    def notify(self) -> None:
        """Wakes the controllers of this task and its sidecars after a change in the pod.

        If no sidecar is awaited any more, it also calls the `on_complete` callback that was passed to `up`.
        """
        for link in (self, *self.sidecars):
            link.changed.set()
        on_complete = self._on_complete
        if not self.awaited and on_complete is not None:
            self._on_complete = None
            on_complete()

"""Starts, stops and removes a standalone container.

See docs/decisions/0041-standalone-containers.md.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final, Literal

from orch._connection.connection import Connection
from orch._nodes import Nodes
from orch._objects import as_filters
from orch._services import Services
from orch._watched_copy import WatchedChange, WatchedCopy
from orch_docker.container_state import exit_code, has_ended, is_restarting, is_running
from orch_docker.standalone import FOREVER_MS
from orch_model.services.container_settings import signal_number
from orch_model.services.modes import is_current_run
from orch_model.services.task_counts import down_nodes
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Service, Task
from orch_proto.specs_pb2 import ServiceSpec, TaskSpec
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound, Unavailable, rpc_errors

#: Docker's exit code for failures that are not caused by the command itself.
_EXIT_NOT_RUN: Final = 125
_KEPT_RUNS: Final = 16
#: How long to wait for a change of a container before checking whether its node is down.
PATIENCE_S: Final = defaults.RPC_TIMEOUT_MS / 1000


class ContainerNotStartedError(FailedPrecondition):
    """Raised when a container's command could not be started."""

    #: The exit code that ``docker run`` would use: 126 if the executable cannot be run, 127 if it is missing, and
    #: otherwise 125.
    exit_code: int = _EXIT_NOT_RUN


def _exit_code_of(task: Task) -> int:
    """Returns the exit code of a task that has ended, or 125 if its container never started and has no exit code."""
    status = task.status.container
    return exit_code(task) if status.HasField("exit_code") or status.started_at_unix_ms else _EXIT_NOT_RUN


def _without_supervisor_prefix(error: str) -> str:
    """Strips the supervisor's prefix "container ID did not start: " from a task's error, for display only.

    The text has to be cut because a task's status has no separate field for the cause.
    """
    return error.rpartition(" did not start: ")[2]


class Container:
    """A live view of a standalone container, with methods to start, stop, change and remove it.

    Get an instance from `Containers.create` or `Containers.open`. Its attributes are updated from the cluster only
    while one of its methods is waiting. Only one asyncio task may use an instance at a time. Starting and stopping
    raise `Unavailable` if the container's node is down.
    """

    def __init__(self, connection: Connection, container_id: str, copy: WatchedCopy) -> None:
        self._connection = connection
        self._copy = copy
        #: The container's most recent tasks, by ID. A task that has ended is kept here even after the cluster has
        #: deleted it, so that no exit code is missed.
        self._tasks: dict[str, Task] = {}
        #: The container's full ID.
        self.id = container_id
        #: The object that stores the container in the cluster: a service that runs at most one task.
        self.service = Service()
        #: Whether the container has been removed.
        self.is_removed = False
        #: The manager's warnings, if this client created or removed the container.
        self.warnings: list[str] = []

    @property
    def name(self) -> str:
        """The container's name."""
        return self.service.spec.annotations.name

    @property
    def task(self) -> Task:
        """The newest task since the container was last started, or an empty `Task` until the leader has created it."""
        tasks = (task for task in self._tasks.values() if is_current_run(task, self.service))
        return max(tasks, key=lambda task: task.meta.created_at_unix_ms, default=Task())

    @property
    def is_running(self) -> bool:
        """Whether the container has been started and has not exited, or its restart policy is about to restart it."""
        if self.service.spec.standalone_state == types.TASK_STATE_RUNNING:
            return not has_ended(self.task) or is_restarting(self.task)
        return self.task.status.state in (types.TASK_STATE_STARTING, types.TASK_STATE_RUNNING)

    async def wait(self, condition: Literal["not-running", "next-exit", "removed"] = "not-running") -> int:
        """Waits until the container meets `condition`, as ``docker wait`` does, and returns its latest exit code.

        The result is 0 if the container has never run.
        """

        def ended() -> list[Task]:
            tasks = (task for task in self._tasks.values() if task.status.HasField("container") or task.status.error)
            return sorted(filter(has_ended, tasks), key=lambda task: task.meta.created_at_unix_ms)

        earlier_exits = {task.id for task in ended()}

        def has_new_exit() -> bool:
            return any(task.id not in earlier_exits for task in ended())

        conditions = {
            "not-running": lambda: not self.is_running or has_new_exit(),
            "next-exit": has_new_exit,
            "removed": lambda: self.is_removed,
        }
        await self.wait_until(conditions[condition])
        return _exit_code_of(ended()[-1]) if ended() else 0

    async def wait_until(self, condition: Callable[[], object], *, timeout_s: float | None = None) -> bool:
        """Follows the container's changes until `condition` returns a true value or the container is removed.

        Returns:
            False if `timeout_s` has passed first, and otherwise True.

        Raises:
            Unavailable: contact with the managers was not restored in time, or the container exited during an outage
                and its exit code was lost.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not (self.is_removed or condition()):
                    await self._advance()
                return True
        # Do not time out during an outage of the managers, because the caller would blame the container's node.
        while not self._copy.is_live:
            await self._advance()
        return self.is_removed or bool(condition())

    async def _advance(self) -> None:
        is_reload = not self._copy.is_live
        changes = await self._copy.next_changes()
        unfinished = {task.id for task in self._tasks.values() if not has_ended(task)}
        awaited_only_removal = self.service.spec.task.standalone.auto_remove and has_ended(self.task)
        self._apply(changes)
        # With --rm, a container can exit and be removed during an outage. It must not look as if it had never started.
        has_lost_run = unfinished - self._tasks.keys() or (self.is_removed and not awaited_only_removal)
        if is_reload and has_lost_run:
            why = "it ended while no manager answered, so its exit code is unknown"
            raise Unavailable("cannot watch the container", why, "check its state with `orch ps -a`")

    async def _wait_for_node(self, verb: str, condition: Callable[[], object]) -> None:
        """Waits until `condition` is true or the container is removed, and raises `Unavailable` if its node is down.

        `verb` names the operation in the error message, such as "start".
        """
        while not await self.wait_until(condition, timeout_s=PATIENCE_S):
            node_ids = {task.node_id for task in self._tasks.values() if task.node_id and not has_ended(task)}
            for node in down_nodes((await Nodes(self._connection).by_id(node_ids)).values()).values():
                why = f"node {node.description.hostname} is down"
                advice = "check its state when the node is back; `orch node ls` shows the nodes"
                raise Unavailable(f"cannot confirm the {verb} of container {self.name}", why, advice)

    def _apply(self, changes: list[WatchedChange]) -> None:
        for kind, item, is_removed in changes:
            service_id = item.id if kind == "service" else item.service_id
            if service_id != self.id:
                continue  # the filter also matches a service that is named after this ID
            if kind == "service":
                self.service = item
                self.is_removed = is_removed
            elif is_removed and not has_ended(item):
                self._tasks.pop(item.id, None)
            else:
                self._tasks[item.id] = item
                if len(self._tasks) > _KEPT_RUNS:
                    oldest = min(self._tasks.values(), key=lambda task: task.meta.created_at_unix_ms)
                    del self._tasks[oldest.id]

    async def prepare(self) -> None:
        """Prepares the container's next run without starting it, so that clients can attach before it starts.

        It does nothing if the container is running.

        Raises:
            ContainerNotStartedError: no node can run the container, or its node rejected it.
        """
        if self.is_running:
            return
        if self.service.spec.standalone_state != types.TASK_STATE_READY or has_ended(self.task):
            await self._set_state(types.TASK_STATE_READY, new_run=True)
        await self._wait_until_ready()

    async def start(self) -> None:
        """Starts the container and waits until its command is running.

        Raises:
            ContainerNotStartedError: the command could not be started.
        """
        if self.is_running and self.service.spec.standalone_state == types.TASK_STATE_RUNNING:
            return
        await self.prepare()
        task_id = self.task.id
        try:
            await self._set_state(types.TASK_STATE_RUNNING)
        except FailedPrecondition as error:  # for example, a port is taken
            if self.service.spec.task.standalone.auto_remove:
                await self.remove()
            raise ContainerNotStartedError(error.what, error.why, error.advice) from error
        await self._wait_until_started(task_id)

    async def restart(self, *, signal: str | int = "", grace_ms: int | None = None) -> None:
        """Stops the container and starts it again. Unlike `stop`, this does not remove a ``--rm`` container.

        `signal` and `grace_ms` have the same meaning as in `stop`.
        """
        await self._set_state(types.TASK_STATE_READY, signal, grace_ms, new_run=True, is_restart=True)
        await self.start()

    async def stop(self, *, signal: str | int = "", grace_ms: int | None = None) -> None:
        """Stops the container and waits until it has exited. Its restart policy does not restart it.

        Args:
            signal: the name or number of a signal to send instead of the container's stop signal.
            grace_ms: the time between that signal and SIGKILL. None uses the container's own grace period, and a
                negative value means no limit.

        Raises:
            InvalidArgument: there is no such signal.
        """
        await self._set_state(types.TASK_STATE_SHUTDOWN, signal, grace_ms)
        await self._wait_for_node("stop", lambda: not self.task.id or has_ended(self.task))
        await self.wait_for_auto_removal()

    async def remove(self, *, force: bool = False, volumes: bool = False) -> None:
        """Removes the container with its writable layer and its log, and waits until its name is free.

        Args:
            force: kill the container if it is running.
            volumes: also remove its anonymous volumes, unless other containers use them.

        Raises:
            FailedPrecondition: the container is running, and `force` is not set.
        """
        if self.is_running:
            if not force:
                raise FailedPrecondition(f"cannot remove container {self.name}", "it is running", "stop it, or use -f")
            await self._kill()
        request = control.RemoveRequest(kind=types.OBJECT_KIND_SERVICE, reference=self.id, volumes=volumes)
        with suppress(NotFound), rpc_errors(f"remove container {self.name}"):
            self.warnings += (await self._connection.control.Remove(request)).warnings
        while not self.is_removed:  # not `wait_until`, because a missed exit code does not matter here
            self._apply(await self._copy.next_changes())

    async def rename(self, name: str) -> None:
        """Changes the container's name, and with it its DNS name.

        Raises:
            AlreadyExists: the name is taken.
            InvalidArgument: the name is not valid, or the container has it already.
        """
        if name == self.name:
            raise InvalidArgument(f"cannot rename container {name}", "it has this name already")
        await self.edit(lambda spec: setattr(spec.annotations, "name", name))

    async def update(self, edit: Callable[[TaskSpec], None]) -> None:
        """Changes the container's resource limits and restart policy, as ``docker update`` does.

        `edit` modifies the container's `TaskSpec` in place. The changes apply to a running container immediately.

        Raises:
            FailedPrecondition: the node cannot apply the new limits. The container keeps its old limits.
        """
        before = self.service.spec.task
        await self.edit(lambda spec: edit(spec.task))
        if not self.is_running or before.resources == self.service.spec.task.resources:
            return

        def is_applied() -> bool:
            task = self.task
            if not is_running(task):
                return True
            has_new_limits = task.spec.resources == self.service.spec.task.resources
            return has_new_limits and task.status.limits.version == task.limits_version

        # A timeout is not an error: an unresponsive node applies the limits when it reconnects.
        await self.wait_until(is_applied, timeout_s=PATIENCE_S)
        if error := self.task.status.limits.error:
            await self.edit(lambda spec: spec.task.resources.CopyFrom(before.resources))
            raise FailedPrecondition(f"cannot update container {self.name}", error)

    async def suspend_restarts(self) -> None:
        """Prevents the restart policy from restarting the container when it next exits.

        The policy applies again once the container is started again.
        """
        await self.edit(lambda spec: setattr(spec.task.standalone, "stays_stopped", True))

    async def wait_for_auto_removal(self) -> None:
        """Waits until a ``--rm`` container that has exited is removed or restarted.

        For a container without ``--rm``, it returns immediately.
        """
        spec = self.service.spec.task
        if spec.standalone.auto_remove:
            await self.wait_until(lambda: self.service.spec.task.force_update != spec.force_update)

    async def edit(self, edit: Callable[[ServiceSpec], None]) -> None:
        """Calls `edit` to modify the container's spec in place, and stores the result.

        It returns once the `service` attribute shows the change.
        """
        written = (await Services(self._connection).edit(self.id, edit)).value
        await self.wait_until(lambda: self.service.meta.version_index >= written.meta.version_index)

    async def _set_state(
        self,
        state: types.TaskState.ValueType,
        signal: str | int = "",
        grace_ms: int | None = None,
        *,
        new_run: bool = False,
        is_restart: bool = False,
    ) -> None:
        stop_signal = signal_number(str(signal))
        if signal and not stop_signal:
            raise InvalidArgument(f"invalid signal {signal!r}", "", "use a name such as SIGTERM")

        def edit(spec: ServiceSpec) -> None:
            spec.standalone_state = state
            if new_run:
                spec.task.force_update += 1
                spec.task.standalone.is_restart = is_restart
            spec.task.standalone.stop_signal = stop_signal
            spec.task.standalone.stays_stopped = False
            spec.task.standalone.ClearField("stop_grace_ms")
            if grace_ms is not None:
                spec.task.standalone.stop_grace_ms = grace_ms if 0 <= grace_ms < FOREVER_MS else FOREVER_MS

        await self.edit(edit)

    async def _wait_until_ready(self) -> None:
        def is_stuck() -> bool:
            status = self.task.status
            return status.unschedulable or (status.state == types.TASK_STATE_NEW and bool(status.notice))

        def has_task() -> object:
            return self.task.id or self.service.spec.standalone_state == types.TASK_STATE_SHUTDOWN

        await self.wait_until(lambda: has_task() or self.service.reconcile_error)
        await self.wait_until(
            lambda: self.task.node_id or is_stuck() or self.service.reconcile_error, timeout_s=PATIENCE_S
        )
        await self._wait_for_node(
            "start", lambda: not self.task.node_id or self.task.status.state >= types.TASK_STATE_READY
        )
        if not self.task.node_id or has_ended(self.task) or self.is_removed:
            raise self._failure(self.task)

    async def _wait_until_started(self, task_id: str) -> None:
        def task() -> Task:
            return self._tasks.get(task_id, Task())

        await self._wait_for_node(
            "start",
            lambda: task().status.container.started_at_unix_ms or has_ended(task()) or self.service.reconcile_error,
        )
        if not task().status.container.started_at_unix_ms:
            await self._kill()  # keeps the restart policy from retrying
            await self.wait_for_auto_removal()
            raise self._failure(task())

    async def _kill(self) -> None:
        with suppress(NotFound, FailedPrecondition):  # --rm may have removed it
            await self._set_state(types.TASK_STATE_SHUTDOWN, "KILL", 0)

    def _failure(self, task: Task) -> ContainerNotStartedError:
        reason = _without_supervisor_prefix(task.status.error) or self.service.reconcile_error
        reason = reason or task.status.message or "it was removed"
        error = ContainerNotStartedError(f"cannot start container {self.name}", reason)
        error.exit_code = _exit_code_of(task)
        return error


@asynccontextmanager
async def watch_container(connection: Connection, container_id: str) -> AsyncIterator[Container]:
    """Yields a `Container` that follows the container with the given full ID through a watch.

    Raises:
        NotFound: the container does not exist.
    """
    kinds = [types.OBJECT_KIND_SERVICE, types.OBJECT_KIND_TASK]
    request = control.WatchRequest(kinds=kinds, filters=as_filters(service=container_id))
    async with WatchedCopy(connection, request, "watch the container") as copy:
        container = Container(connection, container_id, copy)
        container._apply(await copy.load())  # noqa: SLF001
        if not container.service.id:
            raise NotFound(f"No such container: {container_id}")
        yield container

"""The life cycle of a standalone container in terms of the control API. The CLI and the gateway share it.

See docs/decisions/0041-standalone-containers.md.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

from orch_docker.container_state import has_ended
from orch_model.services.modes import is_current_run, is_standalone
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Service, Task
from orch_proto.specs_pb2 import NetworkSpec, ServiceSpec
from orch_rpc.errors import AlreadyExists, FailedPrecondition, NotFound, OutOfDate, Unavailable, rpc_errors

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

#: Docker's exit code for failures that are not caused by the command itself.
EXIT_NOT_RUN: Final = 125
_FOREVER_S: Final = 2**31
_UPDATE_ATTEMPTS: Final = 5
_KEPT_RUNS: Final = 16


class ContainerNotStarted(FailedPrecondition):
    """Raised when a container's command could not be started."""

    exit_code = EXIT_NOT_RUN


def exit_code_of(task: Task) -> int:
    """Returns the exit code of a task that has ended."""
    return task.status.container.exit_code if task.status.container.HasField("exit_code") else EXIT_NOT_RUN


async def find_standalone(stub: ControlAsyncStub, reference: str) -> str:
    """Returns the ID of the standalone container with a name, ID or task ID, or "" if there is none."""
    for kind in (types.OBJECT_KIND_SERVICE, types.OBJECT_KIND_TASK):
        with suppress(NotFound), rpc_errors(f"find container {reference}"):
            found = (await stub.Get(control.GetRequest(kind=kind, reference=reference))).object
            if is_standalone(found.service) or is_standalone(found.task):
                return found.service.id or found.task.service_id
    return ""


async def resolve_network(stub: ControlAsyncStub, reference: str, stack_prefix: str) -> str:
    """Returns a reference unchanged, unless it selects the default network, which is then created if necessary.

    Users who are limited to a stack prefix have a default network of their own.
    """
    if reference != defaults.STANDALONE_NETWORK:
        return reference
    name = f"{stack_prefix}_{reference}" if stack_prefix else reference
    with suppress(NotFound), rpc_errors("find the default network"):
        await stub.Get(control.GetRequest(kind=types.OBJECT_KIND_NETWORK, reference=name))
        return name
    spec = NetworkSpec(annotations=types.Annotations(name=name), driver="bridge", attachable=True)
    with suppress(AlreadyExists), rpc_errors("create the default network"):
        await stub.Create(control.CreateRequest(spec=control.Spec(network=spec)))
    return name


async def edit_service(stub: ControlAsyncStub, reference: str, edit: Callable[[ServiceSpec], None]) -> Service:
    """Applies an edit to the latest spec of a service or standalone container, and returns the result."""
    kind = types.OBJECT_KIND_SERVICE

    async def attempt() -> Service:
        with rpc_errors(f"update {reference}"):
            service = (await stub.Get(control.GetRequest(kind=kind, reference=reference))).object.service
            edit(service.spec)
            request = control.UpdateRequest(kind=kind, id=service.id, version_index=service.meta.version_index)
            request.spec.service.CopyFrom(service.spec)
            return (await stub.Update(request)).object.service

    for _ in range(_UPDATE_ATTEMPTS - 1):
        with suppress(OutOfDate):
            return await attempt()
    return await attempt()


class StandaloneContainer:
    """A live view of one container, and its operations. Get one from `watch_container` or `create_container`."""

    def __init__(self, stub: ControlAsyncStub, events: AsyncIterator[control.WatchEvent]) -> None:
        self._stub = stub
        self._events = events
        self._next_event: asyncio.Future[control.WatchEvent | None] | None = None
        self.service = Service()
        #: The latest runs by ID. Those that have ended stay after their deletion, so that no exit code is missed.
        self.tasks: dict[str, Task] = {}
        self.is_removed = False
        self.is_loaded = False
        #: The manager's warnings, if this client created the container.
        self.warnings: list[str] = []

    @property
    def name(self) -> str:
        """The container's name."""
        return self.service.spec.annotations.name

    @property
    def task(self) -> Task:
        """The newest task of the current run. It is empty until the orchestrator has created it."""
        tasks = (task for task in self.tasks.values() if is_current_run(task, self.service))
        return max(tasks, key=lambda task: task.meta.created_at_unix_ms, default=Task())

    @property
    def is_running(self) -> bool:
        """Whether the container has been started and has not exited."""
        if self.service.spec.standalone_state == types.TASK_STATE_RUNNING:
            return not has_ended(self.task)
        return self.task.status.state in (types.TASK_STATE_STARTING, types.TASK_STATE_RUNNING)

    async def wait(self, condition: Callable[[], object]) -> None:
        """Follows changes until the condition holds or the container has been removed.

        Raises:
            Unavailable: the manager ended the watch.
        """
        while not (self.is_removed or condition()):
            with rpc_errors("watch the container"):
                # Shielded, because a timeout would otherwise cancel the whole watch.
                self._next_event = self._next_event or asyncio.ensure_future(anext(self._events, None))
                event = await asyncio.shield(self._next_event)
                self._next_event = None
            if event is None:
                raise Unavailable("cannot watch the container", "the manager ended the watch", "try again")
            self._apply(event)

    async def close(self) -> None:
        """Ends the watch. Cancelling a read cancels its call, even if a stub wraps the call."""
        while not (self._next_event and self._next_event.cancel()):
            if self._next_event and (self._next_event.exception() or self._next_event.result() is None):
                return
            self._next_event = asyncio.ensure_future(anext(self._events, None))
            await asyncio.sleep(0)
        await asyncio.gather(self._next_event, return_exceptions=True)

    def _apply(self, event: control.WatchEvent) -> None:
        item, is_deleted = event.object, event.action == control.WATCH_ACTION_REMOVED
        if event.action == control.WATCH_ACTION_SNAPSHOT_END:
            self.is_loaded = True
        elif item.HasField("service"):
            self.service, self.is_removed = item.service, is_deleted
        elif is_deleted and not has_ended(item.task):
            self.tasks.pop(item.task.id, None)
        else:
            self.tasks[item.task.id] = item.task
            if len(self.tasks) > _KEPT_RUNS:
                del self.tasks[min(self.tasks.values(), key=lambda task: task.meta.created_at_unix_ms).id]

    async def prepare(self) -> None:
        """Makes the next run ready to start, so that clients can attach to it. A running container is left alone.

        Raises:
            ContainerNotStarted: no node can run it, or its node rejected it.
        """
        if self.is_running:
            return
        if self.service.spec.standalone_state != types.TASK_STATE_READY or has_ended(self.task):
            await self._set_state(types.TASK_STATE_READY, new_run=True)
        await self._wait_until_ready()

    async def start(self) -> None:
        """Starts the container and waits until its command is running.

        Raises:
            ContainerNotStarted: the command could not be started.
        """
        await self.prepare()
        task_id = self.task.id
        await self._set_state(types.TASK_STATE_RUNNING)
        await self._wait_until_started(task_id)

    async def restart(self, timeout_s: int | None = None, stop_signal: int = 0) -> None:
        """Replaces the current run. Unlike `stop`, this does not trigger ``--rm``."""
        await self._set_state(types.TASK_STATE_READY, timeout_s, stop_signal, new_run=True)
        await self.start()

    async def stop(self, timeout_s: int | None = None, stop_signal: int = 0) -> None:
        """Stops the container and waits for its exit. The restart policy does not apply.

        Args:
            timeout_s: replaces the container's grace period. A negative value means no limit.
            stop_signal: replaces the container's stop signal.
        """
        await self._set_state(types.TASK_STATE_SHUTDOWN, timeout_s, stop_signal)
        await self.wait(lambda: not self.task.id or has_ended(self.task))
        await self.wait_for_auto_removal()

    async def remove(self, *, force: bool = False) -> None:
        """Removes the container and waits until its name is free. With `force`, a running container is killed.

        Raises:
            FailedPrecondition: it is running.
        """
        if self.is_running:
            if not force:
                raise FailedPrecondition(f"cannot remove container {self.name}", "it is running", "stop it, or use -f")
            await self._kill()
        with suppress(NotFound), rpc_errors(f"remove container {self.name}"):
            await self._stub.Remove(control.RemoveRequest(kind=types.OBJECT_KIND_SERVICE, reference=self.service.id))
        await self.wait(lambda: False)

    async def wait_for_auto_removal(self) -> None:
        """Waits until a ``--rm`` container that has exited is gone or has been restarted."""
        spec = self.service.spec.task
        if spec.standalone.auto_remove:
            await self.wait(lambda: self.service.spec.task.force_update != spec.force_update)

    async def edit(self, edit: Callable[[ServiceSpec], None]) -> None:
        """Changes the spec, and waits until this view shows the change."""
        written = await edit_service(self._stub, self.service.id, edit)
        await self.wait(lambda: self.service.meta.version_index >= written.meta.version_index)

    async def _set_state(
        self,
        state: types.TaskState.ValueType,
        timeout_s: int | None = None,
        stop_signal: int = 0,
        *,
        new_run: bool = False,
    ) -> None:
        def edit(spec: ServiceSpec) -> None:
            spec.standalone_state = state
            spec.task.force_update += new_run
            spec.task.standalone.stop_signal = stop_signal
            spec.task.standalone.ClearField("stop_grace_ms")
            if timeout_s is not None:
                spec.task.standalone.stop_grace_ms = (timeout_s if 0 <= timeout_s < _FOREVER_S else _FOREVER_S) * 1000

        await self.edit(edit)

    async def _wait_until_ready(self) -> None:
        def is_stuck() -> bool:
            status = self.task.status
            return status.unschedulable or (status.state == types.TASK_STATE_NEW and bool(status.notice))

        await self.wait(lambda: self.task.id or self.service.spec.standalone_state == types.TASK_STATE_SHUTDOWN)
        with suppress(TimeoutError):
            async with asyncio.timeout(defaults.RPC_TIMEOUT_MS / 1000):
                await self.wait(lambda: self.task.node_id or is_stuck())
        await self.wait(lambda: not self.task.node_id or self.task.status.state >= types.TASK_STATE_READY)
        if not self.task.node_id or has_ended(self.task) or self.is_removed:
            raise self._failure(self.task)

    async def _wait_until_started(self, task_id: str) -> None:
        def task() -> Task:
            return self.tasks.get(task_id, Task())

        await self.wait(lambda: task().status.container.started_at_unix_ms or has_ended(task()))
        if not task().status.container.started_at_unix_ms:
            await self._kill()  # keeps the restart policy from retrying
            await self.wait_for_auto_removal()
            raise self._failure(task())

    async def _kill(self) -> None:
        with suppress(NotFound, FailedPrecondition):  # --rm may have removed it
            await self._set_state(types.TASK_STATE_SHUTDOWN, 0, signal.SIGKILL)

    def _failure(self, task: Task) -> ContainerNotStarted:
        reason = task.status.error.rpartition(" did not start: ")[2] or task.status.message or "it was removed"
        error = ContainerNotStarted(f"cannot start container {self.name}", reason)
        error.exit_code = exit_code_of(task)
        return error


@asynccontextmanager
async def watch_container(stub: ControlAsyncStub, container_id: str) -> AsyncIterator[StandaloneContainer]:
    """Yields a live view of the container with a full ID.

    Raises:
        NotFound: it does not exist.
    """
    kinds = [types.OBJECT_KIND_SERVICE, types.OBJECT_KIND_TASK]
    call = stub.Watch(control.WatchRequest(kinds=kinds, filters=[control.Filter(key="service", values=[container_id])]))

    async def own_events() -> AsyncIterator[control.WatchEvent]:
        # The filter also matches a service that is named after this ID.
        async for event in call:
            if (event.object.service.id or event.object.task.service_id) in ("", container_id):
                yield event

    container = StandaloneContainer(stub, own_events())
    try:
        await container.wait(lambda: container.is_loaded)
        if not container.service.id:
            raise NotFound(f"No such container: {container_id}")
        yield container
    finally:
        await container.close()


@asynccontextmanager
async def create_container(
    stub: ControlAsyncStub, spec: ServiceSpec, stack_prefix: str = ""
) -> AsyncIterator[StandaloneContainer]:
    """Creates a container and yields it once it is ready to start.

    Raises:
        ContainerNotStarted: it cannot run. It has already been removed.
    """
    for attachment in spec.task.networks:
        attachment.target = await resolve_network(stub, attachment.target, stack_prefix)
    try:
        with rpc_errors("create the container"):
            created = await stub.Create(control.CreateRequest(spec=control.Spec(service=spec)))
    except AlreadyExists as error:
        reason = "the name is already in use by a container or service"
        raise AlreadyExists(error.what, reason, "remove it, or choose another name") from error
    async with watch_container(stub, created.object.service.id) as container:
        container.warnings += created.warnings
        try:
            await container.prepare()
        except ContainerNotStarted:
            await container.remove()
            raise
        yield container

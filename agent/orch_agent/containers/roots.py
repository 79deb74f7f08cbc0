"""Gives the agent access to the file system of a container, whether it is running or stopped.

A writable layer must never be mounted twice. All concurrent calls for one container therefore share one
`ContainerRoot`, and the container cannot start again until the last of those calls has ended. See
docs/decisions/0080-files-of-stopped-containers.md.
"""

import asyncio
import copy
import os
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from orch_agent.client_threads import run_to_the_end
from orch_agent.errors import LinkRefused, RelayFailed
from orch_agent.task.context import TaskContext
from orch_agent.task.controller import TaskController
from orch_agent.task.dependencies import TaskDependencies
from orch_agent.task.open_layers import PLACEHOLDER_PREFIX, POLL_S
from orch_agent.worker.worker import Worker
from orch_model.ids import new_id
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import NodeFacts, container_key, expand
from orch_proto import defaults
from orch_proto.objects_pb2 import Config, Secret, Task
from orch_proto.types_pb2 import MOUNT_TYPE_TMPFS, TASK_STATE_REMOVE
from orch_runtime import names

_WAIT_S: Final = 60.0
#: The container settings that only its process needs. They are cleared when a stopped container's files are mounted, so
#: that they cannot make the mount fail.
_PROCESS_SETTINGS: Final = (
    "secret_env",
    "devices",
    "device_requests",
    "sysctls",
    "ulimits",
    "groups",
    "tty",
    "open_stdin",
    "shm_size_bytes",
)


@dataclass(slots=True)
class ContainerRoot:
    """An open handle on a container's file system, shared by all calls that are using the container's files.

    The container's mounts stay in place while the handle is open, even if the container exits.
    """

    task: Task
    #: Descriptors of the root directory and of the mount namespace.
    directory: int = -1
    namespace: int = -1
    mount_points: set[str] = field(default_factory=set)
    #: The controller of the running task that the mounts belong to. None if the container was not running.
    run: TaskController | None = None
    #: Held while the root is being opened, and while a commit keeps the container paused.
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    #: Held during a copy into a standalone container, so that the next copy sees how much space is left.
    copy_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    references: int = 0
    cleanup: AsyncExitStack = field(default_factory=AsyncExitStack)


class ContainerRoots:
    """Opens the file systems of this node's containers, keeping one reference-counted `ContainerRoot` for each."""

    def __init__(self, worker: Worker, context: TaskContext) -> None:
        self._worker = worker
        self._context = context
        self._roots: dict[str, ContainerRoot] = {}

    @asynccontextmanager
    async def open(self, task_id: str) -> AsyncIterator[ContainerRoot]:
        """Opens the file system of a task's container, and yields a handle on it.

        The task must be running, or be any run of a standalone container. A stopped standalone container's files are
        mounted for as long as the handle is in use.

        Raises:
            RelayFailed: there is no such container, or it takes too long to start or to exit.
            TaskFailure, LinkRefused: the container's files cannot be mounted.
        """
        task = self._task(task_id)
        key = container_key(task)
        await _wait_while(lambda: key not in self._roots and self._is_busy(key))
        # Look the task up again, because it may have been removed during the wait.
        root = self._roots.setdefault(key, ContainerRoot(self._task(task_id)))
        if not root.references:
            root.cleanup.enter_context(self._context.open_layers.mark_open(key))
            runs = self._runs(key)
            root.run = runs[0] if runs else None
        root.references += 1
        try:
            if root.directory < 0:
                async with root.lock:
                    await self._mount(root)
            yield root
        finally:
            root.references -= 1
            if not root.references:
                del self._roots[key]
                await root.cleanup.aclose()

    def _task(self, task_id: str) -> Task:
        controller = self._worker.controllers.get(task_id)
        task = controller.task if controller else self._worker.assigned.tasks.get(task_id)
        is_live = controller is not None and not controller.is_finished
        if task is None or not (is_live or _keeps_files(task)):
            raise RelayFailed("NOT_FOUND", f"task {task_id} is no longer on this node; check it with orch ps -a")
        return task

    def _runs(self, key: str) -> list[TaskController]:
        return [run for run in self._worker.controllers.values() if run.uses_layer and container_key(run.task) == key]

    def _is_busy(self, key: str) -> bool:
        """Returns whether a container is in transition, so that opening its file system has to wait.

        This is the case when its writable layer may be mounted, but there is no running process through which to reach
        the mounts. Only called for a container that has no open `ContainerRoot`.
        """
        if key in self._context.open_layers:  # The previous `ContainerRoot` is still being closed.
            return True
        # After a restart, the agent does not know yet which containers are running.
        if not self._worker.has_adopted_tasks:
            return True
        return any(not _is_running(run) for run in self._runs(key))

    async def _mount(self, root: ContainerRoot) -> None:
        if root.directory >= 0:  # Another call opened the root while this call waited for the lock.
            return
        if root.run and is_standalone(root.task):
            # Keep a layer with `storage_opt.size` mounted, in case the container exits during the call.
            holder = Task(id=PLACEHOLDER_PREFIX + new_id(), service_id=root.task.service_id, spec=root.task.spec)
            root.cleanup.push_async_callback(self._context.preparer.mounter.unmount, holder)
            await self._context.preparer.mounter.mount_layer(holder)
        if root.run and await self._enter(root, root.run.task.id):
            return
        if not is_standalone(root.task):
            raise RelayFailed("FAILED_PRECONDITION", "the container is not running; check it with orch ps -a")
        # If the container has just exited, wait until its task has released the layer.
        await _wait_while(lambda: root.run and root.run.uses_layer)
        root.run = None
        placeholder, dependencies = _placeholder_task(root.task, self._context.preparer.node())
        preparer, runtime = self._context.preparer, self._context.runtime
        root.cleanup.callback(self._context.records.forget, placeholder.id)
        root.cleanup.push_async_callback(preparer.release, placeholder)
        prepared = await preparer.prepare(placeholder, dependencies, files_only=True)
        try:
            await runtime.run(placeholder.id, prepared.request, start=False)
            if not await self._enter(root, placeholder.id):
                raise RelayFailed("UNAVAILABLE", "the runtime lost the container's files; try again")
        finally:
            await runtime.delete(placeholder.id)  # The open namespace keeps the mounts in place.

    async def _enter(self, root: ContainerRoot, container_id: str) -> bool:
        """Opens a container's root directory and mount namespace through /proc, and stores the descriptors in `root`.

        Returns False if the container has exited.
        """

        async def current_pid() -> int:
            state = await self._context.runtime.link.call(names.OP_STATE, {"id": container_id}, retry=True)
            return 0 if state["status"] == names.STATUS_EXITED else int(state["pid"])

        async with AsyncExitStack() as opened:
            try:
                pid = await current_pid()
                namespace = os.open(f"/proc/{pid}/ns/mnt", os.O_RDONLY)
                opened.push_async_callback(_close_in_thread, namespace)
                directory = os.open(f"/proc/{pid}/root", os.O_PATH | os.O_DIRECTORY)
                opened.push_async_callback(_close_in_thread, directory)
                mount_points = _mount_targets(pid)
                if await current_pid() != pid:  # The PID may have been reused before it was opened.
                    return False
            except LinkRefused, FileNotFoundError, ProcessLookupError:
                return False
            root.directory = directory
            root.namespace = namespace
            root.mount_points = mount_points
            await root.cleanup.enter_async_context(opened.pop_all())
        return True


async def _close_in_thread(descriptor: int) -> None:
    """Closes a descriptor of a container's mounts.

    If the container has exited, closing the last descriptor unmounts its overlay. The kernel then syncs the file system
    of the writable layer, which can take many seconds.
    """
    await run_to_the_end(lambda: os.close(descriptor))


def _mount_targets(pid: int) -> set[str]:
    """Returns the mount points that a process sees."""
    return {os.fsdecode(line.split()[4]) for line in Path(f"/proc/{pid}/mountinfo").read_bytes().splitlines()}


async def _wait_while(condition: Callable[[], object]) -> None:
    for _ in range(int(_WAIT_S / POLL_S)):
        if not condition():
            return
        await asyncio.sleep(POLL_S)
    raise RelayFailed("UNAVAILABLE", "the container is still starting or exiting; try again")


def _keeps_files(task: Task) -> bool:
    """Returns whether a task's files are kept while it is stopped, as for a standalone container until removal."""
    return is_standalone(task) and task.desired_state < TASK_STATE_REMOVE


def _is_running(run: TaskController) -> bool:
    return bool(run.status.container.pid) and not run.is_finished


def _placeholder_task(task: Task, node: NodeFacts) -> tuple[Task, TaskDependencies]:
    """Returns a placeholder task, with its dependencies, that is used to mount a stopped container's files.

    The placeholder has the same mounts as `task`, but is never started. Its secrets and configs are empty.
    """
    placeholder = copy.deepcopy(task)
    placeholder.id = PLACEHOLDER_PREFIX + new_id()
    placeholder.spec.log_driver.Clear()
    placeholder.spec.log_driver.name = "none"
    placeholder.spec.ClearField("resources")
    spec = placeholder.spec.container
    for setting in _PROCESS_SETTINGS:
        spec.ClearField(setting)
    spec.user = "0:0"
    spec.entrypoint_set = True
    spec.entrypoint[:] = ["none"]
    for mount in spec.mounts:
        mount.source = expand(mount.source, task, node)
        mount.target = expand(mount.target, task, node)
        if mount.type == MOUNT_TYPE_TMPFS:
            # The placeholder has no memory limit that would cap the size of the tmpfs.
            mount.tmpfs.size_bytes = defaults.SHM_SIZE_BYTES
    return placeholder, TaskDependencies(
        secrets={use.secret_id: Secret() for use in spec.secrets},
        configs={use.config_id: Config() for use in spec.configs},
    )

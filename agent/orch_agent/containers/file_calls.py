"""Serves client calls that access a container's files: `cp`, `diff`, `export` and `commit`."""

import asyncio
import json
import os
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from typing import IO

from msgspec.structs import asdict

from orch_agent.client_stream import ClientStream
from orch_agent.containers.copying import receive_archive, send_archive
from orch_agent.containers.messages import (
    FILE_INFO_HELPER,
    INIT_FILES,
    Changes,
    CopyIn,
    CopyOut,
    ListChanges,
    PackChanges,
    PackRoot,
    PathStatus,
    StatPath,
)
from orch_agent.containers.roots import ContainerRoot, ContainerRoots
from orch_agent.errors import LinkRefused, RelayFailed
from orch_agent.helpers.owners import Owner
from orch_agent.helpers.process import call_helper
from orch_agent.image_jobs.jobs import append_to_archive
from orch_agent.image_jobs.messages import Commit
from orch_agent.task.context import TaskContext
from orch_agent.task.controller import TaskController
from orch_agent.worker.worker import Worker
from orch_model.enums import enum_word
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import NodeFacts, expand
from orch_proto import defaults
from orch_proto import node_pb2 as calls
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Task
from orch_runtime import names


class FileCalls:
    """Serves the client calls that read or write the files of this node's containers.

    Its methods raise the same errors as `ContainerRoots.open`.
    """

    def __init__(self, worker: Worker, context: TaskContext, record_event: Callable[[Task, str], None]) -> None:
        self._roots = ContainerRoots(worker, context)
        self._context = context
        self._record_event = record_event

    async def serve(self, kind: str, call: calls.RelayCall, client: ClientStream) -> None:
        """Serves a call that copies, exports or stats a container's files, or lists their changes.

        `kind` is the name of the field that is set in `call`. Commits are not served here: they are image jobs, which
        use `write_changes`.
        """
        result = calls.RelayResult()
        owner = Owner.of_client(call.client)
        async with self._roots.open(getattr(call, kind).task_id) as root:
            match kind:
                case "copy_out":
                    wanted = call.copy_out
                    request = CopyOut(root.directory, wanted.path, wanted.follow_link, wanted.contents_only)
                    await _send_to_client(request, owner, client)
                case "copy_in":
                    await self._copy_in(call.copy_in, root, client)
                case "export":
                    with _requiring_layer(root):
                        await _send_to_client(PackRoot(root.namespace, _added_by_node(root)), owner, client)
                    self._record_event(root.task, "export")
                case "path_stat":
                    result.path_stat.CopyFrom(await _stat_path(root, call.path_stat.path, owner))
                case _:
                    with _requiring_layer(root):
                        result.changes.extend(await self._list_changes(root, owner))
        await client.send(calls.RelayOutput(result=result))

    async def _list_changes(self, root: ContainerRoot, owner: Owner) -> list[calls.FileChange]:
        upper, lower, _ = await asyncio.to_thread(self._context.preparer.layers, root.task)
        request = ListChanges(str(upper), lower, _added_by_node(root))
        name = "the helper that lists the changed files"
        changes: Changes = await call_helper(FILE_INFO_HELPER, request, Changes, name=name, owner=owner)
        return [calls.FileChange(path=path, kind=calls.FileChange.Kind.Value(kind)) for path, kind in changes.files]

    async def _copy_in(self, call: calls.CopyInCall, root: ContainerRoot, client: ClientStream) -> None:
        owner = Owner(root.task.team, writes_task_files=True, container_id=root.run.task.id if root.run else "")
        request = CopyIn(
            root.directory,
            call.path,
            source_name=call.source_name,
            contents_only=call.contents_only,
            source_is_directory=call.source_is_directory,
            keep_owners=call.keep_owners,
            layer=await asyncio.to_thread(self._layer_limit, root.task),
        )
        # Serialise copies into a size-limited standalone container. Each copy measures the free space only once, and
        # nothing monitors the layer of a stopped container.
        copy_lock = _copy_locked(root) if request.layer and is_standalone(root.task) else nullcontext()
        async with copy_lock, self._context.freezes.thawed(root.task):
            await receive_archive(request, owner, client)

    async def write_changes(self, call: calls.ImageCommitCall, owner: Owner, file: IO[bytes]) -> Commit:
        """Writes a container's file changes to `file` as an image layer, which is the first step of a commit.

        The container is paused meanwhile if the call asks for that. Returns the request for the image job that turns
        the layer into an image.
        """
        try:
            given = json.loads(call.config_json or "{}")
        except (ValueError, RecursionError) as error:
            raise RelayFailed("INVALID_ARGUMENT", f"the configuration is not valid JSON: {error}") from error
        async with self._roots.open(call.task_id) as root, self._paused(root, is_wanted=call.pause):
            with _requiring_layer(root), ExitStack() as opened:
                upper, _, parent = await asyncio.to_thread(self._context.preparer.layers, root.task)
                directory = os.open(upper, os.O_PATH | os.O_DIRECTORY)
                opened.callback(os.close, directory)
                request = PackChanges(directory, _added_by_node(root))
                await send_archive(request, owner, lambda data: asyncio.to_thread(append_to_archive, file, data))
            self._record_event(root.task, "commit")
        settings = _settings(root.task, self._context.preparer.node())
        configs: list[dict[str, object]] = [{"config": settings}, {"config": given, "author": call.author}]
        return Commit(call.reference, call.message, parent, configs, list(call.changes))

    @asynccontextmanager
    async def _paused(self, root: ContainerRoot, *, is_wanted: bool) -> AsyncIterator[None]:
        async def set_paused(run: TaskController, operation: str) -> None:
            with suppress(LinkRefused):  # The container has exited.
                await self._context.runtime.link.call(operation, {"id": run.task.id}, retry=True)
                run.tracker.record_pause(paused=operation == names.OP_PAUSE)

        async with root.lock:
            run = root.run if is_wanted else None
            if run is None or not _can_write(run):
                yield
                return
            marker = self._context.records.commit_pause(run.task.id)
            # If the agent dies during the commit, this marker makes the next agent resume the container.
            marker.touch()
            try:
                await set_paused(run, names.OP_PAUSE)
                yield
            finally:
                if marker.exists():
                    await set_paused(run, names.OP_RESUME)
                    marker.unlink(missing_ok=True)

    def leave_pause_to_user(self, task_id: str) -> None:
        """Prevents a commit in progress from resuming the task's container when the commit ends.

        Called when a user pauses or resumes the container, so that the commit does not undo the user's choice.
        """
        self._context.records.commit_pause(task_id).unlink(missing_ok=True)

    def _layer_limit(self, task: Task) -> tuple[str, int] | None:
        """Returns the directory of a task's writable layer, and the size limit in bytes that a copy must enforce.

        Returns None if the layer has its own file system, which enforces the limit.
        """
        upper, _, _ = self._context.preparer.layers(task)
        limit_bytes = task.spec.container.storage_size_bytes or defaults.STORAGE_SIZE_BYTES
        return None if upper.parent.is_mount() else (str(upper), limit_bytes)


@asynccontextmanager
async def _copy_locked(root: ContainerRoot) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(defaults.STALLED_STREAM_MS / 1000):
            await root.copy_lock.acquire()
    except TimeoutError as error:
        raise RelayFailed("UNAVAILABLE", "another copy into the container has not ended; try again later") from error
    try:
        yield
    finally:
        root.copy_lock.release()


@contextmanager
def _requiring_layer(root: ContainerRoot) -> Iterator[None]:
    """Raises an error if the writable layer is deleted while the `with` block reads it.

    The layer of a service's task is deleted when the task ends, so the result may be incomplete even without an error.
    """
    try:
        yield
    except FileNotFoundError, RelayFailed:
        _check_layer_exists(root)
        raise
    _check_layer_exists(root)


def _check_layer_exists(root: ContainerRoot) -> None:
    if root.run and root.run.is_finished and not is_standalone(root.task):
        why = "the task has ended, and its files were deleted with it"
        raise RelayFailed("FAILED_PRECONDITION", why, "choose a running task from orch ps")


def _can_write(run: TaskController) -> bool:
    return not run.is_finished and not run.tracker.paused


def _added_by_node(root: ContainerRoot) -> list[str]:
    return [*root.mount_points, *INIT_FILES]


async def _stat_path(root: ContainerRoot, path: str, owner: Owner) -> calls.PathStat:
    request = StatPath(root.directory, path)
    name = "the helper that examines the path"
    found = await call_helper(FILE_INFO_HELPER, request, PathStatus, name=name, owner=owner, descriptors=[request.root])
    return calls.PathStat(**asdict(found))


async def _send_to_client(request: CopyOut | PackRoot, owner: Owner, client: ClientStream) -> None:
    await send_archive(request, owner, lambda data: client.send(calls.RelayOutput(data=data)))


def _settings(task: Task, node: NodeFacts) -> dict[str, object]:
    """Returns the container settings that a commit stores in the new image, in the format of an image's `config`."""
    spec = task.spec.container
    health = spec.healthcheck
    anonymous = (mount for mount in spec.mounts if mount.type == types.MOUNT_TYPE_VOLUME and not mount.source)
    ports = (f"{port.target_port}/{enum_word(types.PortProtocol, port.protocol)}" for port in task.endpoint.ports)
    return {
        "Env": [expand(entry, task, node) for entry in spec.env if "=" in entry],
        "Entrypoint": [*spec.entrypoint] if spec.entrypoint_set else None,
        "Cmd": [*spec.args],
        "User": spec.user,
        "WorkingDir": spec.working_dir,
        "ExposedPorts": dict.fromkeys((*ports, *task.spec.standalone.exposed_ports)),
        "Volumes": dict.fromkeys(mount.target for mount in anonymous),
        "Labels": dict(spec.labels),
        "StopSignal": spec.stop_signal,
        "Healthcheck": {
            "Test": [*health.test],
            "Retries": health.retries,
            "Interval": health.interval_ms * 10**6,
            "Timeout": health.timeout_ms * 10**6,
            "StartPeriod": health.start_period_ms * 10**6,
            "StartInterval": health.start_interval_ms * 10**6,
        },
    }

"""Serves the calls about a container's files: copies, changes, exports and commits."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import IO

from orch_agent.client_stream import ClientStream
from orch_agent.client_threads import run_for_client
from orch_agent.containers.copying import Copy
from orch_agent.containers.file_info import INIT_FILES, list_changes, stat_path
from orch_agent.containers.roots import ContainerRoot, ContainerRoots
from orch_agent.errors import LinkRefused, RelayFailed
from orch_agent.image_jobs.pool import append_to_archive
from orch_agent.task.context import TaskContext
from orch_agent.task.controller import TaskController
from orch_agent.task.quota_groups import group_of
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
    """Reads and writes the files of this node's containers. Its methods raise as `ContainerRoots.open` does."""

    def __init__(self, worker: Worker, context: TaskContext, record_event: Callable[[Task, str], None]) -> None:
        self._roots = ContainerRoots(worker, context)
        self._context = context
        self._record_event = record_event

    async def serve(self, kind: str, call: calls.RelayCall, client: ClientStream) -> None:
        """Serves a call other than a commit, which is an image job."""
        result = calls.RelayResult()
        async with self._roots.open(getattr(call, kind).task_id) as root:
            match kind:
                case "copy_out":
                    request = _fields(call.copy_out, "path follow_link contents_only")
                    await _send_archive(Copy({"work": "out", "root": root.directory, **request}), client)
                case "copy_in":
                    request = _fields(call.copy_in, "path source_name contents_only source_is_directory keep_owners")
                    request |= await self._cgroups(root) | await asyncio.to_thread(self._layer_limit, root.task)
                    # Each copy measures the free room once, and nothing watches the layer of a stopped container.
                    turn = _copy_turn(root) if "layer" in request and is_standalone(root.task) else nullcontext()
                    async with turn, Copy({"work": "in", "root": root.directory, **request}) as copy:
                        await client.send(calls.RelayOutput(ready=True))
                        await copy.receive_archive(client)
                case "export":
                    await _send_archive(_pack(root, namespace=root.namespace), client)
                    self._record_event(root.task, "export")
                case "path_stat":
                    found = await run_for_client(call.client, lambda: stat_path(root.directory, call.path_stat.path))
                    result.path_stat.CopyFrom(found)
                case _:
                    upper, lower, _ = await asyncio.to_thread(self._context.preparer.layers, root.task)
                    changes = await run_for_client(call.client, lambda: list_changes(upper, lower, root.mount_points))
                    result.changes.extend(changes)
        await client.send(calls.RelayOutput(result=result))

    async def write_changes(self, call: calls.ImageCommitCall, file: IO[bytes]) -> dict[str, object]:
        """Writes a container's changes to a file as a layer, and returns the fields of the job that commits it."""
        try:
            given = json.loads(call.config_json or "{}")
        except (ValueError, RecursionError) as error:
            raise RelayFailed("INVALID_ARGUMENT", f"the configuration is not valid JSON: {error}") from error
        async with self._roots.open(call.task_id) as root, self._paused(root, is_wanted=call.pause):
            upper, _, parent = await asyncio.to_thread(self._context.preparer.layers, root.task)
            directory = os.open(upper, os.O_PATH | os.O_DIRECTORY)
            try:
                async with _pack(root, root=directory) as copy:
                    await copy.send_archive(lambda data: asyncio.to_thread(append_to_archive, file, data))
            finally:
                os.close(directory)
            self._record_event(root.task, "commit")
        settings = _settings(root.task, self._context.preparer.node())
        configs = [{"config": settings}, {"config": given, "author": call.author}]
        return {**_fields(call, "reference message"), "changes": [*call.changes], "parent": parent, "configs": configs}

    @asynccontextmanager
    async def _paused(self, root: ContainerRoot, *, is_wanted: bool) -> AsyncIterator[None]:
        async def set_paused(run: TaskController, operation: str) -> None:
            with suppress(LinkRefused):  # It has exited.
                await self._context.runtime.link.call(operation, {"id": run.task.id}, retry=True)
                run.tracker.record_pause(paused=operation == names.OP_PAUSE)

        async with root.lock:
            if not is_wanted or (run := root.run) is None or run.is_finished or run.tracker.paused:
                yield
                return
            marker = self._context.records.commit_pause(run.task.id)
            marker.touch()  # If this process dies, the next one resumes the container.
            try:
                await set_paused(run, names.OP_PAUSE)
                yield
            finally:
                if marker.exists():
                    await set_paused(run, names.OP_RESUME)
                    marker.unlink(missing_ok=True)

    def leave_pause_to_user(self, task_id: str) -> None:
        """Keeps a commit in progress from resuming a container that a user has paused or resumed."""
        self._context.records.commit_pause(task_id).unlink(missing_ok=True)

    def _layer_limit(self, task: Task) -> dict[str, object]:
        """Returns the limit that a copy must observe. A layer with a file system of its own enforces it."""
        upper, _, _ = self._context.preparer.layers(task)
        limit_bytes = task.spec.container.storage_size_bytes or defaults.STORAGE_SIZE_BYTES
        return {} if upper.parent.is_mount() else {"layer": (str(upper), limit_bytes)}

    async def _cgroups(self, root: ContainerRoot) -> dict[str, list[str]]:
        """Returns the cgroups that pay for the memory which a copy fills."""
        runtime, own = self._context.runtime, []
        if root.run:
            with suppress(LinkRefused):  # It has exited.
                own = (await runtime.link.call(names.OP_HELPER_CGROUPS, {"id": root.run.task.id}))["paths"]
        group = group_of(self._context.records.policy.teams, root.task.team)
        return {"cgroups": own, "quota_cgroups": await runtime.helper_cgroups(group)}


@asynccontextmanager
async def _copy_turn(root: ContainerRoot) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(defaults.STALLED_STREAM_MS / 1000):
            await root.copy_lock.acquire()
    except TimeoutError as error:
        raise RelayFailed("UNAVAILABLE", "another copy into the container has not ended; try again later") from error
    try:
        yield
    finally:
        root.copy_lock.release()


def _fields(call: object, fields: str) -> dict[str, object]:
    return {name: getattr(call, name) for name in fields.split()}


def _pack(container: ContainerRoot, **source: int) -> Copy:
    return Copy({**source, "omitted": [*container.mount_points, *INIT_FILES]}, "pack_worker")


async def _send_archive(copy: Copy, client: ClientStream) -> None:
    async with copy:
        await copy.send_archive(lambda data: client.send(calls.RelayOutput(data=data)))


def _settings(task: Task, node: NodeFacts) -> dict[str, object]:
    """Returns the settings of a container that an image can hold, in the form of an image's configuration."""
    spec, health = task.spec.container, task.spec.container.healthcheck
    times_ms = {"Interval": health.interval_ms, "Timeout": health.timeout_ms, "StartPeriod": health.start_period_ms}
    times = {name: time_ms * 10**6 for name, time_ms in {**times_ms, "StartInterval": health.start_interval_ms}.items()}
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
        "Healthcheck": {"Test": [*health.test], "Retries": health.retries, **times},
    }

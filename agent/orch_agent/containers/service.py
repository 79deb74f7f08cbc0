"""Serves relayed calls that target a running container."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from orch_agent.client_stream import ClientStream, Stream
from orch_agent.containers.attachment import Attachment
from orch_agent.containers.command import Command
from orch_agent.containers.copying import Copy, open_root
from orch_agent.containers.file_info import list_changes, mount_targets, stat_path
from orch_agent.containers.processes import read_processes
from orch_agent.containers.supervisor_connection import SupervisorConnection
from orch_agent.errors import LinkRefused, RelayFailed
from orch_agent.runtime import EventSink
from orch_agent.task.controller import TaskController
from orch_agent.task.stopping import KILL_WAIT_S
from orch_model.services.container_settings import signal_number
from orch_proto import node_pb2 as calls
from orch_runtime import names
from orch_support.fair_share import FairSlots

#: The kinds of RelayCall that are served here.
KINDS = frozenset({"exec", "copy_out", "copy_in", "path_stat", "changes", "processes", "pause", "kill", "attach"})
MAX_CALLS = 128
_NOT_RUNNING = "the container is not running; check it with orch ps -a"


class ContainerCalls:
    """Dispatches exec, copy, top, pause, kill and attach calls, and limits how many run concurrently.

    Args:
        runtime_socket: the supervisor's socket.
        controllers: the node's task controllers by task ID.
        record_event: receives the events of commands and signals.
    """

    def __init__(
        self,
        runtime_socket: Path,
        controllers: Mapping[str, TaskController],
        record_event: EventSink,
    ) -> None:
        self._record_event = record_event
        self._runtime_socket = runtime_socket
        self._controllers = controllers
        self._slots = FairSlots(MAX_CALLS)

    async def serve(self, call: calls.RelayCall, stream: Stream) -> None:
        """Serves a call until it completes.

        Raises:
            RelayFailed: the call cannot be served.
            LinkLost: the connection to the runtime was lost.
        """
        kind = call.WhichOneof("call")
        assert kind is not None
        task_id = getattr(call, kind).task_id
        controller = self._controllers.get(task_id)
        if controller is None or controller.is_finished:
            raise RelayFailed(
                "NOT_FOUND", f"task {task_id} is no longer running on this node; check it with orch ps -a"
            )
        reason = "this node has too many open container calls; close some and try again"
        try:
            with self._slots.hold(call.client, RelayFailed("RESOURCE_EXHAUSTED", reason)):
                await self._serve(kind, call, controller, ClientStream(stream))
        except LinkRefused as error:
            raise RelayFailed("FAILED_PRECONDITION", str(error)) from error

    async def _serve(self, kind: str, call: calls.RelayCall, controller: TaskController, client: ClientStream) -> None:
        task_id = controller.task.id
        if kind == "attach":
            await Attachment(call.attach, client, controller, self._runtime_socket).run()
            return
        async with SupervisorConnection(self._runtime_socket) as supervisor:
            match kind:
                case "exec":
                    await Command(call.exec, client, supervisor, self._record_event).run()
                case "copy_out":
                    request = {
                        "work": "out",
                        "path": call.copy_out.path,
                        "follow_link": call.copy_out.follow_link,
                        "contents_only": call.copy_out.contents_only,
                    }
                    async with Copy(await open_root(task_id, supervisor), request) as copy:
                        await copy.send_archive(client)
                    await client.send(calls.RelayOutput(result=calls.RelayResult()))
                case "copy_in":
                    await self._copy_in(call.copy_in, client, supervisor)
                case "path_stat":
                    status = await asyncio.to_thread(
                        stat_path, await open_root(task_id, supervisor), call.path_stat.path
                    )
                    await client.send(calls.RelayOutput(result=calls.RelayResult(path_stat=status)))
                case "changes":
                    await client.send(calls.RelayOutput(result=await asyncio.to_thread(_changes, controller)))
                case "kill":
                    result = await _kill(call.kill, controller, supervisor, self._record_event)
                    await client.send(calls.RelayOutput(result=result))
                case "processes":
                    response = await supervisor.call(names.OP_PROCESSES, {"id": task_id})
                    main = controller.status.container
                    found = await asyncio.to_thread(read_processes, response["pids"], main.pid, main.started_at_unix_ms)
                    await client.send(calls.RelayOutput(result=calls.RelayResult(processes=found)))
                case _:
                    operation = names.OP_PAUSE if call.pause.paused else names.OP_RESUME
                    await supervisor.call(operation, {"id": task_id})
                    controller.tracker.record_pause(paused=call.pause.paused)
                    await client.send(calls.RelayOutput(result=calls.RelayResult()))

    @staticmethod
    async def _copy_in(call: calls.CopyInCall, client: ClientStream, supervisor: SupervisorConnection) -> None:
        request: dict[str, object] = {
            "work": "in",
            "path": call.path,
            "source_name": call.source_name,
            "contents_only": call.contents_only,
            "source_is_directory": call.source_is_directory,
            "keep_owners": call.keep_owners,
            "cgroups": (await supervisor.call(names.OP_HELPER_CGROUPS, {"id": call.task_id}))["paths"],
        }
        async with Copy(await open_root(call.task_id, supervisor), request) as copy:
            await client.send(calls.RelayOutput(ready=True))
            await copy.receive_archive(client)
        await client.send(calls.RelayOutput(result=calls.RelayResult()))


def _changes(controller: TaskController) -> calls.RelayResult:
    try:
        mounted = mount_targets(controller.status.container.pid)
    except OSError as error:
        raise RelayFailed("FAILED_PRECONDITION", _NOT_RUNNING) from error
    return calls.RelayResult(changes=list_changes(*controller.layers(), mounted))


async def _kill(
    call: calls.KillCall, controller: TaskController, supervisor: SupervisorConnection, record_event: EventSink
) -> calls.RelayResult:
    prepared = controller.prepared
    if prepared is None or not controller.status.container.pid:
        raise RelayFailed("FAILED_PRECONDITION", _NOT_RUNNING)
    number = signal_number(call.signal or str(int(prepared.stop_signal if call.stop else signal.SIGKILL)))
    if not number:
        raise RelayFailed("INVALID_ARGUMENT", f"invalid signal {call.signal!r}: use a number or a name such as TERM")
    if call.stop:
        grace_s = call.grace_ms / 1000 if call.HasField("grace_ms") else prepared.stop_grace_s
        await controller.terminate(replace(prepared, stop_signal=number, stop_grace_s=grace_s))
    else:
        record_event(controller.task.id, "kill", {"signal": str(number)})
        await supervisor.call(names.OP_KILL, {"id": controller.task.id, "signal": number})
        if number != signal.SIGKILL:
            return calls.RelayResult()
    try:
        async with asyncio.timeout(KILL_WAIT_S):
            await controller.output_closed.wait()
    except TimeoutError as error:
        raise RelayFailed("UNAVAILABLE", "the container has not exited yet; check it for blocked I/O") from error
    return calls.RelayResult(exit_code=controller.status.container.exit_code)

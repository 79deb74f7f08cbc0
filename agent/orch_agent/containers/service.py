"""Serves the client calls that operate on one of this node's containers, such as exec, cp and attach."""

import asyncio
import signal
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from msgspec.structs import asdict

from orch_agent.client_stream import ClientStream
from orch_agent.containers.attachment import Attachment
from orch_agent.containers.exec_command import Command
from orch_agent.containers.file_calls import FileCalls
from orch_agent.containers.messages import PROCESSES_HELPER, ListProcesses, Processes
from orch_agent.containers.port_forward import forward_connection
from orch_agent.containers.supervisor_connection import SupervisorConnection
from orch_agent.errors import LinkRefused, RelayFailed
from orch_agent.helpers.owners import Owner
from orch_agent.helpers.process import call_helper
from orch_agent.runtime import EventSink
from orch_agent.task.controller import TaskController
from orch_agent.task.stopping import KILL_WAIT_S
from orch_model.nodes import FILE_CALLS
from orch_model.services.container_settings import signal_number
from orch_proto import node_pb2 as calls
from orch_runtime import names
from orch_support.fair_share import FairPermits

#: The kinds of RelayCall that are served here.
KINDS = frozenset({"exec", "processes", "pause", "kill", "attach", "port_forward", *FILE_CALLS})
MAX_CALLS = 128
#: Port forwards have their own limit, so that a pool of database connections cannot crowd out exec calls.
MAX_FORWARDED_CONNECTIONS = 512
_NOT_RUNNING = "the container is not running; check it with orch ps -a"


class ContainerCalls:
    """Dispatches exec, copy, top, pause, kill, attach and port-forward calls, and limits how many run at once.

    Args:
        runtime_socket: the supervisor's socket.
        controllers: the node's task controllers by task ID.
        files: serves the calls that access a container's files.
        record_event: receives the events of commands and signals.
    """

    def __init__(
        self,
        runtime_socket: Path,
        controllers: Mapping[str, TaskController],
        files: FileCalls,
        record_event: EventSink,
    ) -> None:
        self._files = files
        self._record_event = record_event
        self._runtime_socket = runtime_socket
        self._controllers = controllers
        self._permits = FairPermits(MAX_CALLS)
        self._connection_permits = FairPermits(MAX_FORWARDED_CONNECTIONS)

    async def serve(self, call: calls.RelayCall, client: ClientStream) -> None:
        """Serves one client call on a container, such as an exec or a copy, until the call completes.

        Raises:
            RelayFailed: the call cannot be served, for example because the task is gone or too many calls are open.
            LinkLost: the connection to the runtime was lost.
        """
        kind = call.WhichOneof("call")
        assert kind is not None
        reason = "this node has too many open container calls; close some and try again"
        permits = self._connection_permits if kind == "port_forward" else self._permits
        try:
            with permits.acquire(call.client, RelayFailed("RESOURCE_EXHAUSTED", reason)):
                if kind in FILE_CALLS:
                    await self._files.serve(kind, call, client)
                else:
                    await self._serve(kind, call, client)
        except LinkRefused as error:
            raise RelayFailed("FAILED_PRECONDITION", str(error)) from error

    async def _serve(self, kind: str, call: calls.RelayCall, client: ClientStream) -> None:
        task_id = getattr(call, kind).task_id
        controller = self._controllers.get(task_id)
        if controller is None or controller.is_finished:
            raise RelayFailed(
                "NOT_FOUND", f"task {task_id} is no longer running on this node; check it with orch ps -a"
            )
        if kind == "port_forward":
            if port := call.port_forward.port:
                await forward_connection(controller.connect, port, client)
            else:  # With port 0, the client only checks that it is allowed to reach the task.
                await client.send(calls.RelayOutput(result=calls.RelayResult()))
            return
        if kind == "attach":
            self._record_event(task_id, "attach", {})
            await Attachment(call.attach, client, controller, self._runtime_socket).run()
            return
        async with SupervisorConnection(self._runtime_socket) as supervisor:
            match kind:
                case "exec":
                    await Command(call.exec, client, supervisor, self._record_event, controller.task.team).run()
                case "kill":
                    result = await _kill(call.kill, controller, supervisor, self._record_event)
                    await client.send(calls.RelayOutput(result=result))
                case "processes":
                    response = await supervisor.call(names.OP_PROCESSES, {"id": task_id})
                    main = controller.status.container
                    request = ListProcesses(response["pids"], main.pid, main.started_at_unix_ms)
                    found = await _list_processes(request, Owner.of_client(call.client))
                    await client.send(calls.RelayOutput(result=calls.RelayResult(processes=found)))
                case _:
                    operation = names.OP_PAUSE if call.pause.paused else names.OP_RESUME
                    await supervisor.call(operation, {"id": task_id})
                    self._files.leave_pause_to_user(task_id)
                    controller.tracker.record_pause(paused=call.pause.paused)
                    await client.send(calls.RelayOutput(result=calls.RelayResult()))


async def _list_processes(request: ListProcesses, owner: Owner) -> list[calls.ContainerProcess]:
    name = "the helper that lists the processes"
    found: Processes = await call_helper(PROCESSES_HELPER, request, Processes, name=name, owner=owner)
    return [calls.ContainerProcess(**asdict(process)) for process in found.processes]


async def _kill(
    call: calls.KillCall, controller: TaskController, supervisor: SupervisorConnection, record_event: EventSink
) -> calls.RelayResult:
    prepared = controller.prepared
    if prepared is None or not controller.status.container.pid:
        raise RelayFailed("FAILED_PRECONDITION", _NOT_RUNNING)
    default_signal = prepared.stop_signal if call.stop else signal.SIGKILL
    number = signal_number(call.signal or str(int(default_signal)))
    if not number:
        raise RelayFailed("INVALID_ARGUMENT", f"invalid signal {call.signal!r}: use a number or a name such as TERM")
    if call.stop:
        grace_s = call.grace_ms / 1000 if call.HasField("grace_ms") else prepared.stop_grace_s
        await controller.terminate(replace(prepared, stop_signal=number, stop_grace_s=grace_s))
    else:
        record_event(controller.task.id, "kill", {"signal": str(number)})
        await supervisor.call(names.OP_KILL, {"id": controller.task.id, "signal": number})
        if number != signal.SIGKILL:  # The process may survive any other signal, so there is no exit to wait for.
            return calls.RelayResult()
    try:
        async with asyncio.timeout(KILL_WAIT_S):
            await controller.output_closed.wait()
    except TimeoutError as error:
        raise RelayFailed("UNAVAILABLE", "the container has not exited yet; check it for blocked I/O") from error
    return calls.RelayResult(exit_code=controller.status.container.exit_code)

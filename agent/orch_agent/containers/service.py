"""Serves relayed calls that target a running container."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path

from orch_agent.client_stream import ClientStream, Stream
from orch_agent.containers.attachment import Attachment
from orch_agent.containers.command import Command
from orch_agent.containers.copying import Copy, open_root
from orch_agent.containers.processes import read_processes
from orch_agent.containers.supervisor_connection import SupervisorConnection
from orch_agent.errors import LinkRefused, RelayFailed
from orch_agent.task.controller import TaskController
from orch_proto import node_pb2 as calls
from orch_runtime import names

#: The kinds of RelayCall that are served here.
KINDS = frozenset({"exec", "copy_out", "copy_in", "processes", "pause", "attach"})
MAX_CALLS = 128


class ContainerCalls:
    """Dispatches exec, copy, top, pause and attach calls, and limits how many run concurrently.

    Args:
        runtime_socket: the supervisor's socket.
        controllers: the node's task controllers by task ID.
    """

    def __init__(
        self,
        runtime_socket: Path,
        controllers: Mapping[str, TaskController],
    ) -> None:
        self._runtime_socket = runtime_socket
        self._controllers = controllers
        self._active_calls = 0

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
        if self._active_calls >= MAX_CALLS:
            raise RelayFailed(
                "RESOURCE_EXHAUSTED",
                f"this node already has {MAX_CALLS} open container calls; close some and try again",
            )
        self._active_calls += 1
        try:
            await self._serve(kind, call, controller, ClientStream(stream))
        except LinkRefused as error:
            raise RelayFailed("FAILED_PRECONDITION", str(error)) from error
        finally:
            self._active_calls -= 1

    async def _serve(self, kind: str, call: calls.RelayCall, controller: TaskController, client: ClientStream) -> None:
        task_id = controller.task.id
        if kind == "attach":
            await Attachment(call.attach, client, controller, self._runtime_socket).run()
            return
        async with SupervisorConnection(self._runtime_socket) as supervisor:
            match kind:
                case "exec":
                    await Command(call.exec, client, supervisor).run()
                case "copy_out":
                    request = {"work": "out", "path": call.copy_out.path, "follow_link": call.copy_out.follow_link}
                    async with Copy(await open_root(task_id, supervisor), request) as copy:
                        await copy.send_archive(client)
                    await client.send(calls.RelayOutput(result=calls.RelayResult()))
                case "copy_in":
                    await self._copy_in(call.copy_in, client, supervisor)
                case "processes":
                    response = await supervisor.call(names.OP_PROCESSES, {"id": task_id})
                    pid = controller.status.container.pid
                    found = await asyncio.to_thread(read_processes, response["pids"], pid)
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
        }
        async with Copy(await open_root(call.task_id, supervisor), request) as copy:
            await client.send(calls.RelayOutput(ready=True))
            await copy.receive_archive(client)
        await client.send(calls.RelayOutput(result=calls.RelayResult()))

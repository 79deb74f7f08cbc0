"""Runs a command in a container, connected to the client's terminal or streams (`orch exec`)."""

import asyncio
import os
import secrets
import socket
from contextlib import suppress
from typing import Any, override

from orch_agent.client_stream import ClientStream
from orch_agent.containers.descriptors import PIPES, receive_descriptor
from orch_agent.containers.streams import StreamForwarder
from orch_agent.containers.supervisor_connection import SupervisorConnection
from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.runtime import EventSink
from orch_proto import node_pb2 as calls
from orch_runtime import names

#: The maximum length of the client-supplied text (exec ID, executable) that is stored in the event history.
_EVENT_TEXT_LENGTH = 256


class Command(StreamForwarder):
    """One `orch exec` session: a command that runs in a container, with its streams forwarded to a client.

    Args:
        call: the command and its options.
        client: the stream to the client.
        supervisor: the supervisor connection. Closing it kills the command unless the client has detached.
        record_event: receives the command's `exec_create`, `exec_start` and `exec_die` events.
        owner: the task's team. The command counts against that team's share of the node's limit on commands.
    """

    def __init__(
        self,
        call: calls.ExecCall,
        client: ClientStream,
        supervisor: SupervisorConnection,
        record_event: EventSink,
        owner: str = "",
    ) -> None:
        super().__init__(client)
        self._call = call
        self._owner = owner
        self._supervisor = supervisor
        self._sequence = 0
        self._record_event = record_event
        self._id = call.exec_id[:_EVENT_TEXT_LENGTH] or secrets.token_hex(32)

    async def run(self) -> None:
        """Starts the command and forwards its streams until it exits or the client disconnects.

        If the client detaches, the command keeps running, even after the agent exits.

        Raises:
            LinkLost: the runtime is unreachable.
        """
        response = await (self._start_with_terminal() if self._call.tty else self._start_with_pipes())
        # Events name only the executable, because arguments can contain passwords and every role can read events.
        program = self._call.command[0][:_EVENT_TEXT_LENGTH] if self._call.command else ""
        for action in ("exec_create", "exec_start"):
            self._record_event(self._call.task_id, f"{action}: {program}", {"execID": self._id})
        loop = asyncio.get_running_loop()
        self.start_pumps()
        reporting = loop.create_task(self._report_started())
        listening = loop.create_task(self.listen())
        try:
            waiting: set[asyncio.Future[Any]] = {response, listening}
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            if response.done():
                await self._finish(response)
                await self._client.finish(listening)
            elif self.detached or self._call.outlives_caller:
                listening.exception()  # A lost connection is not an error here.
                await self._detach()
            else:
                listening.result()
        finally:
            reporting.cancel()
            listening.cancel()
            self.close()

    async def _detach(self) -> None:
        """Leaves the command running in the background, without a client.

        The command's output streams are passed to the supervisor, which discards the output so that the command never
        blocks.
        """
        self.end_input()
        fields = {"exec": self._sequence}
        _, detached = self._supervisor.send(names.OP_EXEC_DETACH, fields, [fd for fd, _ in self.outputs])
        with suppress(LinkRefused):  # The command has already exited.
            await detached
        if self.detached:  # Acknowledge only an explicit detach. Otherwise the client has disconnected.
            await self._client.send(calls.RelayOutput(result=calls.RelayResult()))

    def _fields(self) -> dict[str, Any]:
        call = self._call
        return {
            "id": call.task_id,
            "owner": self._owner,
            "args": list(call.command),
            "env": list(call.env),
            "user": call.user,
            "cwd": call.working_dir,
            "terminal": call.tty,
            "rows": call.rows,
            "columns": call.columns,
        }

    async def _start_with_pipes(self) -> asyncio.Future[dict[str, Any]]:
        theirs: list[int] = []
        try:
            for stream in ("stdin", "stdout", "stderr"):
                reader, writer = os.pipe2(os.O_CLOEXEC)
                if stream == "stdin":
                    ours = writer
                    theirs.append(reader)
                    self.stdin = ours
                else:
                    ours = reader
                    theirs.append(writer)
                    self.outputs.append((ours, stream))
                os.set_blocking(ours, False)
                PIPES.register(ours)
            self._sequence, response = self._supervisor.send(names.OP_EXEC, self._fields(), theirs)
        except BaseException:
            self.close()
            raise
        finally:
            PIPES.close(*theirs)
        if not self._call.interactive:
            self.close_stdin()
        return response

    async def _start_with_terminal(self) -> asyncio.Future[dict[str, Any]]:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with ours, theirs:
            ours.setblocking(False)  # noqa: FBT003 -- positional-only API
            self._sequence, response = self._supervisor.send(names.OP_EXEC, self._fields(), [theirs.fileno()])
            theirs.close()
            receiving = asyncio.get_running_loop().create_task(receive_descriptor(ours))
            try:
                waiting: set[asyncio.Future[Any]] = {response, receiving}
                await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                terminal = receiving.result() if receiving.done() else -1
            finally:
                receiving.cancel()
                await asyncio.wait({receiving})
        if terminal >= 0:
            os.set_blocking(terminal, False)
            self.stdin = self.terminal = terminal
            self.outputs = [(terminal, "stdout")]
        return response

    async def _report_started(self) -> None:
        await self._supervisor.started.wait()
        await self._client.send(calls.RelayOutput(ready=True))

    @override
    async def signal(self, number: int) -> None:
        """Sends a signal to the command."""
        try:
            await self._supervisor.call(names.OP_EXEC_SIGNAL, {"exec": self._sequence, "signal": number})
        except LinkRefused, LinkLost:
            return  # The command has already exited; its result reports that.

    async def _finish(self, response: asyncio.Future[dict[str, Any]]) -> None:
        """Sends the client the remaining output and the exit code of the command, or the error that ended it.

        Does not wait for child processes that keep the output streams open.
        """
        self._closed.set()
        try:
            result = response.result()
        except (LinkRefused, LinkLost) as error:
            # Report the error now: the client's frames are not read after this point.
            failure = calls.CallError(code="FAILED_PRECONDITION", message=str(error))
            await self._client.send(calls.RelayOutput(error=failure))
            return
        self._record_event(self._call.task_id, "exec_die", {"execID": self._id, "exitCode": str(result["exit_code"])})
        if self._pumps:
            await asyncio.wait(self._pumps)
        reason = str(result.get("output", ""))
        if reason:
            message = calls.ExecOutput(stderr=f"orch: cannot run the command: {reason}\n".encode())
            await self._client.send(calls.RelayOutput(exec_output=message))
        await self._client.send(calls.RelayOutput(result=calls.RelayResult(exit_code=int(result["exit_code"]))))

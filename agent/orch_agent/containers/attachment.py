"""Connects a client to a task's output, and to its standard input if that was kept open (`orch attach`).

The supervisor forwards output through pipes that outlive the supervisor process, and passes the write end of the input
to the agent. An attachment therefore survives a restart of the supervisor.
"""

import asyncio
import fcntl
import os
import socket
import termios
from pathlib import Path
from typing import override

from orch_agent.client_stream import ClientStream
from orch_agent.containers.descriptors import PIPES, receive_descriptor
from orch_agent.containers.streams import StreamForwarder
from orch_agent.containers.supervisor_connection import SupervisorConnection
from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.task.controller import TaskController
from orch_model.services.modes import is_standalone
from orch_proto import node_pb2 as calls
from orch_proto.types_pb2 import TASK_STATE_STARTING
from orch_runtime import names
from orch_support import loggers

log = loggers.get("containers")
PIPE_BYTES = 1 << 20
EXIT_TIMEOUT_S = 15.0


class Attachment(StreamForwarder):
    """One `orch attach` session, which forwards the standard streams of a task's main process to a client.

    Args:
        call: the client's request.
        client: the stream to the client.
        controller: the task's controller.
        runtime_socket: the supervisor's socket.
    """

    def __init__(
        self, call: calls.AttachCall, client: ClientStream, controller: TaskController, runtime_socket: Path
    ) -> None:
        super().__init__(client)
        self.accepts_input.clear()
        self._call = call
        self._controller = controller
        self._runtime_socket = runtime_socket

    async def run(self) -> None:
        """Forwards the streams until the task exits or the client disconnects.

        Raises:
            LinkLost, LinkRefused: the client cannot be attached.
        """
        listening = asyncio.get_running_loop().create_task(self.listen())
        try:
            # A client that runs a container attaches before the start, so that it misses no output.
            if is_standalone(self._controller.task) and self._controller.status.state < TASK_STATE_STARTING:
                await self._attach_at_start(listening)
            else:
                await self._attach()
                await self._confirm(terminal=self.terminal >= 0, stdin=self.stdin >= 0)
            self.accepts_input.set()
            self.start_pumps()
            # Wait until the client has left, or until every output has ended.
            waiting: set[asyncio.Future[None]] = {listening, *self._pumps}
            while listening in waiting and len(waiting) > 1:
                _, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            if not listening.done():
                await self._report_exit()
                await self._client.finish(listening)
            elif self.detached:
                await self._client.send(calls.RelayOutput(result=calls.RelayResult()))
            else:
                listening.result()
        finally:
            listening.cancel()
            self.close()

    @override
    async def signal(self, number: int) -> None:
        """Sends a signal to the task's main process."""
        task_id = self._controller.task.id
        try:
            async with SupervisorConnection(self._runtime_socket) as supervisor:
                await supervisor.call(names.OP_KILL, {"id": task_id, "signal": number})
        except (LinkRefused, LinkLost) as error:
            log.info("attach.signal_failed", task=task_id, why=str(error))

    @override
    def end_input(self) -> None:
        """Handles the end of the client's input by closing the task's standard input, if `stdin_once` is set.

        Otherwise the task's input stays open for other clients.
        """
        if self._controller.task.spec.standalone.stdin_once:
            super().end_input()

    async def _attach_at_start(self, listening: asyncio.Task[None]) -> None:
        """Attaches the client to a container that has not started yet, so that no output is missed.

        The request is acknowledged immediately. The container's start is then delayed until the streams are connected.
        """
        spec = self._controller.task.spec.container
        async with self._controller.start_gate.delay_start() as opened:
            await self._confirm(terminal=spec.tty, stdin=spec.open_stdin and not self._call.no_stdin)
            opening = asyncio.create_task(opened.wait())
            try:
                await asyncio.wait({opening, listening}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                opening.cancel()
            if not listening.done() and not self._controller.is_finished:
                await self._attach()
                if not self._call.rows:
                    initial = self._controller.task.spec.standalone
                    self.resize(initial.rows, initial.columns)

    async def _confirm(self, *, terminal: bool, stdin: bool) -> None:
        await self._client.send(calls.RelayOutput(attached=calls.AttachedStreams(terminal=terminal, stdin=stdin)))

    async def _attach(self) -> None:
        task = self._controller.task
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        descriptors = [theirs.fileno()]
        with ours, theirs:
            ours.setblocking(False)  # noqa: FBT003 -- positional-only API
            try:
                for stream in ("stdout", "stderr"):
                    reader, writer = os.pipe2(os.O_CLOEXEC)
                    descriptors.append(writer)
                    self.outputs.append((reader, stream))
                    os.set_blocking(reader, False)
                    _enlarge_pipe(writer)
                async with SupervisorConnection(self._runtime_socket) as supervisor:
                    _, response = supervisor.send(
                        names.OP_ATTACH, {"id": task.id, "lossless": is_standalone(task)}, descriptors
                    )
                    offered = await response
                    if task.spec.standalone.stdin_once and not self._call.no_stdin:
                        # Make the supervisor close its copy of the input pipe. This attachment then has the only write
                        # end, so the task sees end of file even if the client dies.
                        await supervisor.call(names.OP_CLOSE_INPUT, {"id": task.id})
            except BaseException:
                self.close()
                raise
            finally:
                for writer in descriptors[1:]:
                    os.close(writer)
            theirs.close()
            input_fd = await receive_descriptor(ours)
        if offered["terminal"]:
            self.terminal = input_fd
        if offered["stdin"] and not self._call.no_stdin:
            self.stdin = input_fd
            PIPES.register(input_fd)
        elif input_fd >= 0 and not offered["terminal"]:
            PIPES.close(input_fd)
        if self.terminal >= 0 and self._call.rows:
            # A size change makes the process redraw, so a client that attaches later sees the whole screen.
            if termios.tcgetwinsize(self.terminal) == (self._call.rows, self._call.columns):
                self.resize(self._call.rows + 1, self._call.columns)
            self.resize(self._call.rows, self._call.columns)

    async def _report_exit(self) -> None:
        """Sends the task's exit code to the client after the task's output streams have closed.

        If the task does not exit within `EXIT_TIMEOUT_S`, the client is told that a restart of the runtime detached it.
        """
        try:
            async with asyncio.timeout(EXIT_TIMEOUT_S):
                await self._controller.output_closed.wait()
        except TimeoutError:
            reason = b"orch: the node's runtime was restarted, which detached you from the running task; attach again\n"
            await self._client.send(calls.RelayOutput(exec_output=calls.ExecOutput(stderr=reason)))
        status = self._controller.status.container
        code = status.exit_code if status.HasField("exit_code") else None
        await self._client.send(calls.RelayOutput(result=calls.RelayResult(exit_code=code)))


def _enlarge_pipe(pipe: int) -> None:
    """Enlarges a pipe's buffer to `PIPE_BYTES`, so that it absorbs output while the client stalls briefly.

    The size stays unchanged if the kernel's limit is lower.
    """
    try:
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    except PermissionError:
        log.debug("attach.pipe_not_enlarged")

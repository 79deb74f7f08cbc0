"""Forwards input and output between the user and a process in a task."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import ExitStack

from orch_cli.containers.keys import DetachKeys
from orch_cli.containers.stream import TaskStream
from orch_cli.containers.terminal import on_resize, raw_terminal, standard_input, terminal_size, write_output
from orch_cli.errors import EXIT_OK
from orch_proto.node_pb2 import AttachedStreams, RelayInput, TerminalSize


async def forward_input(stream: TaskStream, keys: DetachKeys | None, at_end: RelayInput) -> None:
    """Forwards standard input to the process.

    Args:
        stream: the stream to the task.
        keys: the detach keys, or None without a terminal.
        at_end: the frame to send at end of input.
    """
    async for typed in standard_input():
        data, detached = keys.feed(typed) if keys is not None else (typed, False)
        if data:
            await stream.send(RelayInput(data=data))
        if detached:
            await stream.send(RelayInput(detach=True))
            return
    await stream.send(at_end)


async def forward_output(
    stream: TaskStream,
    on_attached: Callable[[AttachedStreams], None] = lambda _streams: None,
    *,
    detached_status: int = EXIT_OK,
) -> int:
    """Prints the output of the process. Returns its exit code, or `detached_status` after detaching."""
    status = detached_status
    async for output in stream.outputs():
        which = output.WhichOneof("output")
        if which == "exec_output":
            write_output(output.exec_output.stdout, output.exec_output.stderr)
        elif which == "attached":
            on_attached(output.attached)
        elif which == "result" and output.result.HasField("exit_code"):
            status = output.result.exit_code
    return status


def send_size(stream: TaskStream) -> None:
    """Sends the size of the local terminal to the task."""
    rows, columns = terminal_size()
    stream.send_now(RelayInput(resize=TerminalSize(rows=rows, columns=columns)))


class AttachSession:
    """The local end of an attachment, set up once the node reports which streams the task has."""

    def __init__(self, stream: TaskStream, keys: DetachKeys, stack: ExitStack, *, at_end: RelayInput) -> None:
        self._at_end = at_end
        self._stream = stream
        self._keys = keys
        self._stack = stack
        self.input_task: asyncio.Task[None] | None = None

    def start(self, streams: AttachedStreams) -> None:
        """Starts forwarding input if the task accepts it, in raw mode if the task has a terminal."""
        if streams.terminal and os.isatty(0):
            self._stack.enter_context(on_resize(lambda: send_size(self._stream)))
            if streams.stdin:
                self._stack.enter_context(raw_terminal(0))
        if streams.stdin:
            keys = self._keys if streams.terminal else None
            self.input_task = asyncio.create_task(forward_input(self._stream, keys, self._at_end))

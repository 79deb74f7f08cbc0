"""``orch attach``: connects to the standard streams of a task's main process."""

from __future__ import annotations

import argparse
import asyncio
import os
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final

from orch_cli.handler import CommandHandler

if TYPE_CHECKING:
    from orch_cli.containers.keys import DetachKeys
    from orch_cli.containers.stream import TaskStream
    from orch_proto.node_pb2 import AttachedStreams


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "target", metavar="SERVICE|TASK", help="task name (web.2), task ID, or a service for its first task"
    )
    parser.add_argument("--no-stdin", action="store_true", help="do not attach standard input")
    parser.add_argument("--detach-keys", default="ctrl-p,ctrl-q", metavar="KEYS", help="key sequence for detaching")
    parser.add_argument(
        "--sig-proxy",
        action="store_true",
        help="forward signals such as Ctrl-C to the task (by default, Ctrl-C detaches)",
    )


class _AttachSession:
    """The local end of an attachment, set up once the node reports which streams the task has."""

    def __init__(self, stream: TaskStream, keys: DetachKeys, stack: ExitStack) -> None:
        self._stream = stream
        self._keys = keys
        self._stack = stack
        self.input_task: asyncio.Task[None] | None = None

    def start(self, streams: AttachedStreams) -> None:
        """Starts forwarding input if the task accepts it, in raw mode if the task has a terminal."""
        from orch_cli.containers.session import forward_input, send_size
        from orch_cli.containers.terminal import on_resize, raw_terminal
        from orch_proto.node_pb2 import RelayInput

        if streams.terminal and os.isatty(0):
            self._stack.enter_context(on_resize(lambda: send_size(self._stream)))
            if streams.stdin:
                self._stack.enter_context(raw_terminal(0))
        if streams.stdin:
            # As in Docker, end of input detaches but leaves the task's standard input open.
            keys = self._keys if streams.terminal else None
            self.input_task = asyncio.create_task(forward_input(self._stream, keys, RelayInput(detach=True)))


async def _run(arguments: argparse.Namespace) -> int:
    from orch_cli.connection import control
    from orch_cli.containers.keys import DetachKeys, parse_keys
    from orch_cli.containers.session import forward_output
    from orch_cli.containers.stream import task_stream
    from orch_cli.containers.terminal import forwarding_signals, terminal_size
    from orch_proto.control_pb2 import ExecStart
    from orch_proto.node_pb2 import AttachCall, RelayCall, RelayInput

    keys = DetachKeys(parse_keys(arguments.detach_keys))
    rows, columns = terminal_size()
    call = RelayCall(attach=AttachCall(rows=rows, columns=columns, no_stdin=arguments.no_stdin))
    start = ExecStart(target=arguments.target, task_call=call)
    async with control(arguments.host) as stub, task_stream(stub, start, f"attach to {arguments.target}") as stream:
        with ExitStack() as stack:
            if arguments.sig_proxy:
                stack.enter_context(forwarding_signals(lambda number: stream.send_now(RelayInput(signal=number))))
            session = _AttachSession(stream, keys, stack)
            try:
                return await forward_output(stream, session.start)
            finally:
                if session.input_task is not None:
                    session.input_task.cancel()
                    await asyncio.wait({session.input_task})


ATTACH: Final = CommandHandler(_configure, _run)

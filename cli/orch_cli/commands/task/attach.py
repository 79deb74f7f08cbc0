"""``orch attach``: connects to the standard streams of a task's main process."""

from __future__ import annotations

import argparse
import asyncio
from contextlib import ExitStack
from typing import Final

from orch_cli.connection import control
from orch_cli.containers.keys import DetachKeys, parse_keys
from orch_cli.containers.session import AttachSession, forward_output
from orch_cli.containers.stream import task_stream
from orch_cli.containers.terminal import forwarding_signals, terminal_size
from orch_cli.handler import CommandHandler
from orch_proto.control_pb2 import ExecStart
from orch_proto.node_pb2 import AttachCall, RelayCall, RelayInput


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


async def _run(arguments: argparse.Namespace) -> int:

    keys = DetachKeys(parse_keys(arguments.detach_keys))
    rows, columns = terminal_size()
    call = RelayCall(attach=AttachCall(rows=rows, columns=columns, no_stdin=arguments.no_stdin))
    start = ExecStart(target=arguments.target, task_call=call)
    async with control(arguments.host) as stub, task_stream(stub, start, f"attach to {arguments.target}") as stream:
        with ExitStack() as stack:
            if arguments.sig_proxy:
                stack.enter_context(forwarding_signals(lambda number: stream.send_now(RelayInput(signal=number))))
            # As in Docker, end of input detaches but leaves the task's standard input open.
            session = AttachSession(stream, keys, stack, at_end=RelayInput(detach=True))
            try:
                return await forward_output(stream, session.start)
            finally:
                if session.input_task is not None:
                    session.input_task.cancel()
                    await asyncio.wait({session.input_task})


ATTACH: Final = CommandHandler(_configure, _run)

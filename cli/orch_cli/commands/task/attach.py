"""``orch attach``: connects to the standard streams of a task's main process."""

import argparse
from contextlib import nullcontext
from typing import Final

from orch_cli.connection import connect
from orch_cli.containers.keys import add_detach_keys, detach_keys_of
from orch_cli.containers.session import forward_streams
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.terminal import forwarding_signals, terminal_size


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "target", metavar="SERVICE|TASK", help="task name (web.2), task ID, or a service for its first task"
    )
    parser.add_argument("--no-stdin", action="store_true", help="do not attach standard input")
    add_detach_keys(parser)
    parser.add_argument(
        "--sig-proxy",
        action="store_true",
        help="forward signals such as Ctrl-C to the task (by default, Ctrl-C detaches)",
    )


async def _run(arguments: argparse.Namespace) -> int:
    keys = detach_keys_of(arguments)
    async with (
        connect(arguments) as cluster,
        cluster.tasks.attach(arguments.target, stdin=not arguments.no_stdin, size=terminal_size()) as process,
    ):
        with forwarding_signals(process.send_signal) if arguments.sig_proxy else nullcontext():
            # As in Docker, end of input detaches but leaves the task's standard input open.
            return await forward_streams(process, keys, detach_at_end=True) or EXIT_OK


ATTACH: Final = CommandHandler(_configure, _run)

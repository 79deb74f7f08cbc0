"""``orch pause``, ``unpause``, ``kill`` and ``top``: freezes, resumes, signals and lists the processes of a task."""

import argparse
from functools import partial
from typing import Final

import orch
from orch_cli.connection import apply_to_references, connect
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing, truncated_to
from orch_cli.output.units import format_ago, format_memory
from orch_cli.substitutes import NODE_USAGE
from orch_proto.node_pb2 import ContainerProcess


def _cpu_time(process: ContainerProcess) -> str:
    seconds = process.cpu_time_ms // 1000
    return f"{seconds // 3600:02d}:{seconds // 60 % 60:02d}:{seconds % 60:02d}"


PROCESSES: Final = Listing[ContainerProcess](
    columns=(
        Column("User", "USER", lambda process: process.user),
        Column("PID", "PID", lambda process: str(process.pid)),
        Column("PPID", "PPID", lambda process: str(process.parent_pid)),
        Column("NodePID", "NODE PID", lambda process: str(process.node_pid)),
        Column("Started", "STARTED", lambda process: format_ago(process.started_at_unix_ms)),
        Column("TTY", "TTY", lambda process: process.terminal or "?"),
        Column("Time", "TIME", _cpu_time),
        Column("Memory", "MEMORY", lambda process: format_memory(process.resident_bytes)),
        Column("Command", "COMMAND", lambda process: process.command, shorten=truncated_to(80)),
    ),
    quiet="PID",
)


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "references", metavar="TASK", nargs="+", help="task name (web.2), task ID, or a service with one task"
    )


def _configure_kill(parser: argparse.ArgumentParser) -> None:
    _configure(parser)
    parser.add_argument("-s", "--signal", default="KILL", help="signal name or number (default: KILL)")


async def _run_kill(arguments: argparse.Namespace) -> int:
    return await apply_to_references(lambda cluster, task: cluster.tasks.kill(task, arguments.signal), arguments)


def _configure_top(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "target", metavar="SERVICE|TASK", help="task name (web.2), task ID, or a service for its first task"
    )
    add_list_options(parser, quiet="process IDs", no_trunc=True)


async def _run_top(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        try:
            processes = await cluster.tasks.top(arguments.target)
        except orch.NotFound as error:
            if arguments.target in ("node", "nodes"):  # as in `kubectl top nodes`
                error.advice = NODE_USAGE
            elif arguments.target in ("pod", "pods"):
                error.advice = "for the usage of CPU and memory, use `orch stats --no-stream`"
            raise
    print_listing(PROCESSES, PROCESSES.rows(processes, no_trunc=arguments.no_trunc), arguments)
    return 0


PAUSE: Final = CommandHandler(_configure, partial(apply_to_references, lambda cluster, task: cluster.tasks.pause(task)))
UNPAUSE: Final = CommandHandler(
    _configure, partial(apply_to_references, lambda cluster, task: cluster.tasks.unpause(task))
)
KILL: Final = CommandHandler(_configure_kill, _run_kill)
TOP: Final = CommandHandler(_configure_top, _run_top)

"""``orch pause``, ``unpause``, ``kill`` and ``top``: freezes, resumes, signals and lists the processes of a task."""

from __future__ import annotations

import argparse
from functools import partial
from typing import Final

from orch_cli.connection import apply_to_references, connect
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import Listing, add_list_options, print_listing, truncate
from orch_cli.output.units import format_ago, format_memory
from orch_proto.node_pb2 import ContainerProcess

PROCESSES: Final = Listing(
    columns=(
        ("User", "USER"),
        ("PID", "PID"),
        ("PPID", "PPID"),
        ("NodePID", "NODE PID"),
        ("Started", "STARTED"),
        ("TTY", "TTY"),
        ("Time", "TIME"),
        ("Memory", "MEMORY"),
        ("Command", "COMMAND"),
    ),
    quiet="PID",
)
_COMMAND_LENGTH = 80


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
    add_list_options(parser, no_trunc=True)


async def _run_top(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        processes = await cluster.tasks.top(arguments.target)
    rows = [process_row(process, no_trunc=arguments.no_trunc) for process in processes]
    print_listing(PROCESSES, rows, arguments)
    return 0


def process_row(process: ContainerProcess, *, no_trunc: bool = False) -> dict[str, str]:
    """Returns the table row of a process."""
    seconds = process.cpu_time_ms // 1000
    return {
        "User": process.user,
        "PID": str(process.pid),
        "PPID": str(process.parent_pid),
        "NodePID": str(process.node_pid),
        "Started": format_ago(process.started_at_unix_ms),
        "TTY": process.terminal or "?",
        "Time": f"{seconds // 3600:02d}:{seconds // 60 % 60:02d}:{seconds % 60:02d}",
        "Memory": format_memory(process.resident_bytes),
        "Command": process.command if no_trunc else truncate(process.command, _COMMAND_LENGTH),
    }


PAUSE: Final = CommandHandler(_configure, partial(apply_to_references, lambda cluster, task: cluster.tasks.pause(task)))
UNPAUSE: Final = CommandHandler(
    _configure, partial(apply_to_references, lambda cluster, task: cluster.tasks.unpause(task))
)
KILL: Final = CommandHandler(_configure_kill, _run_kill)
TOP: Final = CommandHandler(_configure_top, _run_top)

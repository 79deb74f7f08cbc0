"""``orch ps`` and ``orch task``."""

from __future__ import annotations

import argparse
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.inspector import run_inspect
from orch_cli.output.inspection import add_inspect_options
from orch_cli.output.listing import add_list_options, print_listing
from orch_cli.output.tasks import TASK_FILTERS, TASKS, task_rows
from orch_cli.queries import parse_filters
from orch_proto.types_pb2 import TaskState


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-a", "--all", action="store_true", help="include stopped tasks")
    parser.add_argument("--no-resolve", action="store_true", help="show node IDs instead of names")
    add_list_options(parser, no_trunc=True, filters=True)


async def _run_ls(arguments: argparse.Namespace) -> int:
    filters = parse_filters(arguments.filter, (*TASK_FILTERS, "stack"))
    async with connect(arguments) as cluster:
        tasks = await cluster.tasks.list(*filters, brief=True)
        nodes = await cluster.nodes.by_id()
    active_only = not arguments.all and not any(item.key == "desired-state" for item in filters)
    shown = [task for task in tasks if not active_only or task.desired_state <= TaskState.TASK_STATE_RUNNING]
    rows = task_rows(
        shown,
        nodes,
        no_trunc=arguments.no_trunc,
        resolve=not arguments.no_resolve,
        earlier=tasks if active_only else (),
    )
    print_listing(TASKS, rows, arguments)
    return EXIT_OK


def _configure_inspect(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="TASK", nargs="+", help="name, ID or ID prefix")
    add_inspect_options(parser)


LS: Final = CommandHandler(_configure_ls, _run_ls)
INSPECT: Final = CommandHandler(_configure_inspect, run_inspect)

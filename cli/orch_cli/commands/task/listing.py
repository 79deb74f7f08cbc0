"""``orch ps`` and ``orch task``."""

from __future__ import annotations

import argparse
from typing import Final

from orch_cli.commands.inspect import run_inspect
from orch_cli.connection import control
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.output.inspection import add_inspect_options
from orch_cli.output.listing import add_list_options, print_listing
from orch_cli.output.tasks import TASK_FILTERS, TASKS, task_rows
from orch_cli.queries import fetch, nodes_by_id, parse_filters
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import OBJECT_KIND_TASK, TaskState


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-a", "--all", action="store_true", help="include stopped tasks")
    parser.add_argument("--no-resolve", action="store_true", help="show node IDs instead of names")
    add_list_options(parser, no_trunc=True, filters=True)


async def _run_ls(arguments: argparse.Namespace) -> int:

    filters = parse_filters(arguments.filter, (*TASK_FILTERS, "stack"))
    async with control(arguments.host) as stub:
        tasks = await fetch(stub, OBJECT_KIND_TASK, filters)
        nodes = await nodes_by_id(stub)
    active_only = not arguments.all and not any(item.key == "desired-state" for item in filters)
    all_tasks = [task for task in tasks if isinstance(task, Task)]
    shown = [task for task in all_tasks if not active_only or task.desired_state <= TaskState.TASK_STATE_RUNNING]
    rows = task_rows(
        shown,
        nodes,
        no_trunc=arguments.no_trunc,
        resolve=not arguments.no_resolve,
        earlier=all_tasks if active_only else (),
    )
    print_listing(TASKS, rows, arguments)
    return EXIT_OK


def _configure_inspect(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="TASK", nargs="+", help="name, ID or ID prefix")
    add_inspect_options(parser)


LS: Final = CommandHandler(_configure_ls, _run_ls)
INSPECT: Final = CommandHandler(_configure_inspect, run_inspect)

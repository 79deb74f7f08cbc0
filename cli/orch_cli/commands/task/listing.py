"""``orch ps`` and ``orch task``."""

from __future__ import annotations

import argparse
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, warn
from orch_cli.handler import CommandHandler
from orch_cli.options.values import parse_filters
from orch_cli.output.tasks import TASK_FILTERS, add_task_list_options, print_tasks
from orch_proto import defaults
from orch_proto.control_pb2 import ClusterInfoResponse, Filter
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TaskState


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("services", metavar="SERVICE", nargs="*", help="list only the tasks of these services")
    parser.add_argument("-a", "--all", action="store_true", help="include stopped tasks")
    add_task_list_options(parser)


async def _run_ls(arguments: argparse.Namespace) -> int:
    filters = parse_filters(arguments.filter, (*TASK_FILTERS, "stack"))
    async with connect(arguments) as cluster:
        for reference in arguments.services:
            filters.append(Filter(key="service", values=[(await cluster.services.get(reference)).id]))
        earlier: list[Task] = []
        if arguments.all or any(item.key == "desired-state" for item in filters):
            tasks = await cluster.tasks.list(*filters, brief=True)
        else:
            tasks = await cluster.tasks.list(*filters, brief=True, desired_state="running")
            # The row of a task that is restarting shows the error of the one before it.
            waiting = (task for task in tasks if task.status.state < TaskState.TASK_STATE_RUNNING)
            if restarting := sorted({task.service_id for task in waiting if task.restart_count}):
                earlier = await cluster.tasks.list(brief=True, service=restarting[: defaults.FILTER_VALUES])
        faulted = await cluster.services.list(*filters, faulted="true")
        nodes = await cluster.nodes.by_id(task.node_id for task in tasks)
        # Without a leader, no node can report that its tasks are fenced.
        info = await cluster.cluster.info() if arguments.stale else ClusterInfoResponse()
    print_tasks(tasks, nodes, arguments, earlier=earlier, services=faulted)
    if info.no_leader_for_ms and info.leased_volumes:
        warn(
            f"the tasks that mount {', '.join(info.leased_volumes)} stop answering "
            f"after {defaults.LEASE_MS // 1000} s without a leader, because of failover"
        )
    return EXIT_OK


LS: Final = CommandHandler(_configure_ls, _run_ls)

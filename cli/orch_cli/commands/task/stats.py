"""``orch stats``: shows the resource usage of tasks."""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

from orch._connection.reconnect import retrying
from orch_cli.connection import calling, connection_of, control
from orch_cli.errors import EXIT_OK, UsageError
from orch_cli.handler import CommandHandler
from orch_cli.output.escaping import write_control
from orch_cli.output.listing import Listing, add_list_options, natural_key, print_listing, short_id
from orch_cli.output.tasks import task_name
from orch_cli.output.units import format_memory, format_size
from orch_cli.queries import CALL_TIMEOUT_S, fetch, nodes_by_id, note
from orch_proto.control_pb2 import CallNodesRequest, Filter
from orch_proto.node_pb2 import NodeCall, TaskStats, TaskStatsCall
from orch_proto.objects_pb2 import Node, Task
from orch_proto.types_pb2 import OBJECT_KIND_TASK

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

_COLUMNS: Final = Listing(
    columns=(
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Node", "NODE"),
        ("CPUPerc", "CPU %"),
        ("MemUsage", "MEM USAGE / LIMIT"),
        ("MemPerc", "MEM %"),
        ("NetIO", "NET I/O"),
        ("BlockIO", "BLOCK I/O"),
        ("PIDs", "PIDS"),
    ),
    quiet="ID",
)
#: Slightly longer than the time for which nodes cache a sample.
_INTERVAL_S = 1.1
_CLEAR = "\x1b[H\x1b[J"


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("targets", metavar="SERVICE|TASK", nargs="*", help="names, IDs or ID prefixes")
    parser.add_argument("--stack", default="", metavar="NAME", help="only the tasks of a stack")
    parser.add_argument("--no-stream", action="store_true", help="print one sample and exit")
    add_list_options(parser, no_trunc=True)


async def _run(arguments: argparse.Namespace) -> int:

    async with control(arguments.host) as stub:
        before: dict[str, TaskStats] = await _read(stub)
        while True:
            await asyncio.sleep(_INTERVAL_S)
            now, rows = await retrying(
                connection_of(stub), partial(_sample, stub, arguments, before), "read the resource usage of tasks"
            )
            if sys.stdout.isatty() and not arguments.no_stream and arguments.format == "table":
                write_control(sys.stdout, _CLEAR)
            print_listing(_COLUMNS, rows, arguments)
            sys.stdout.flush()
            if arguments.no_stream:
                return EXIT_OK
            before = now


async def _sample(
    stub: ControlAsyncStub, arguments: argparse.Namespace, before: Mapping[str, TaskStats]
) -> tuple[dict[str, TaskStats], list[dict[str, str]]]:
    now = await _read(stub)
    return now, await _rows(stub, arguments, before, now)


async def _read(stub: ControlAsyncStub) -> dict[str, TaskStats]:
    """Returns the statistics from all nodes by task ID, and warns about nodes that fail."""
    with calling("read the resource usage of tasks"):
        reply = await stub.CallNodes(
            CallNodesRequest(call=NodeCall(task_stats=TaskStatsCall())), timeout=CALL_TIMEOUT_S
        )
    found = {}
    for response in reply.answers:
        if response.result.HasField("error"):
            note(f"orch: cannot read statistics from node {response.node_hostname}: {response.result.error.message}")
        found.update({stats.task_id: stats for stats in response.result.task_stats.stats})
    return found


async def _rows(
    stub: ControlAsyncStub, arguments: argparse.Namespace, before: Mapping[str, TaskStats], now: Mapping[str, TaskStats]
) -> list[dict[str, str]]:

    filters = [Filter(key="stack", values=[arguments.stack])] if arguments.stack else []
    tasks = [task for task in await fetch(stub, OBJECT_KIND_TASK, filters) if isinstance(task, Task)]
    nodes = await nodes_by_id(stub)
    return stats_rows(select_tasks(tasks, arguments.targets), nodes, before, now, no_trunc=arguments.no_trunc)


def select_tasks(tasks: Iterable[Task], targets: Iterable[str]) -> list[Task]:
    """Returns the tasks that match the targets, or all tasks if there are no targets.

    Raises:
        UsageError: a target matches no task.
    """
    all_tasks = sorted(tasks, key=lambda task: natural_key(task_name(task)))
    references = list(targets)
    if not references:
        return all_tasks
    found: dict[str, Task] = {}
    for target in references:
        matching = [
            task
            for task in all_tasks
            if target in (task.service_name, task_name(task), task.service_id) or task.id.startswith(target)
        ]
        if not matching:
            raise UsageError(f"there is no service or task {target!r}", "", "`orch ps` lists the tasks")
        found.update({task.id: task for task in matching})
    return list(found.values())


def stats_rows(
    tasks: Iterable[Task],
    nodes: Mapping[str, Node],
    before: Mapping[str, TaskStats],
    now: Mapping[str, TaskStats],
    *,
    no_trunc: bool = False,
) -> list[dict[str, str]]:
    """Returns a row for each running task. CPU usage is relative to one core, so 200% means two cores."""
    rows = []
    for task in tasks:
        stats = now.get(task.id)
        if stats is None:
            continue
        node = nodes.get(task.node_id)
        limit = stats.memory_limit_bytes or (node.description.resources.memory_bytes if node is not None else 0)
        share = f"{stats.memory_usage_bytes / limit * 100:.2f}%" if limit else "-"
        earlier = before.get(task.id)
        usage = f"{format_memory(stats.memory_usage_bytes)} / {format_memory(limit) if limit else '-'}"
        rows.append(
            {
                "ID": short_id(task.id, full=no_trunc),
                "Name": task_name(task),
                "Node": node.description.hostname if node is not None else short_id(task.node_id),
                "CPUPerc": cpu_percent(earlier, stats),
                "MemUsage": usage,
                "MemPerc": share,
                "NetIO": f"{format_size(stats.network_receive_bytes)} / {format_size(stats.network_transmit_bytes)}",
                "BlockIO": f"{format_size(stats.block_read_bytes)} / {format_size(stats.block_write_bytes)}",
                "PIDs": str(stats.pids),
            }
        )
    return rows


def cpu_percent(before: TaskStats | None, now: TaskStats) -> str:
    """Formats the CPU usage between two samples, or returns ``--`` if there is no earlier sample."""
    if before is None or now.sampled_at_unix_ms <= before.sampled_at_unix_ms:
        return "--"
    spent_ns = max(now.cpu_usage_ns - before.cpu_usage_ns, 0)
    return f"{spent_ns / ((now.sampled_at_unix_ms - before.sampled_at_unix_ms) * 1_000_000) * 100:.2f}%"


STATS: Final = CommandHandler(_configure, _run)

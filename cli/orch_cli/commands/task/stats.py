"""``orch stats``: shows the resource usage of tasks."""

import argparse
import sys
from collections.abc import Iterable, Mapping
from contextlib import aclosing
from typing import Final, NamedTuple

from orch import Client, UsageCurve
from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, UsageError, warn
from orch_cli.handler import CommandHandler
from orch_cli.options.values import parse_time
from orch_cli.output.escaping import write_control
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing, short_id
from orch_cli.output.units import format_ago, format_memory, format_size
from orch_model.name_resolution import Names, best_matches
from orch_model.templates.placeholders import container_id, slot_name
from orch_proto import defaults
from orch_proto.node_pb2 import TaskStats
from orch_proto.objects_pb2 import Node, Task
from orch_proto.types_pb2 import TASK_STATE_RUNNING
from orch_support.clock import now_unix_ms
from orch_support.text import format_duration, natural_key


class _Sample(NamedTuple):
    """A row of ``orch stats``: a running task with its two latest readings of resource usage."""

    task: Task
    node: Node | None
    before: TaskStats | None
    now: TaskStats

    def memory_limit_bytes(self) -> int:
        node_bytes = self.node.description.resources.memory_bytes if self.node else 0
        return self.now.memory_limit_bytes or node_bytes

    def memory_usage(self) -> str:
        limit = self.memory_limit_bytes()
        return f"{format_memory(self.now.memory_usage_bytes)} / {format_memory(limit) if limit else '-'}"

    def memory_percent(self) -> str:
        limit = self.memory_limit_bytes()
        return f"{self.now.memory_usage_bytes / limit * 100:.2f}%" if limit else "-"


class _PastUsage(NamedTuple):
    """A row of ``orch stats --since``: a task's average and peak resource usage over the period.

    `curve` is a time series with a single step, which covers the whole period.
    """

    task: Task
    node: Node | None
    curve: UsageCurve

    def peak_memory(self) -> str:
        peak = self.curve.memory[0]
        return format_memory(int(peak)) if peak else "-"

    def ended(self) -> str:
        return "" if self.task.status.state == TASK_STATE_RUNNING else format_ago(self.curve.about.until_unix_ms)


def _sizes(in_bytes: int, out_bytes: int) -> str:
    return f"{format_size(in_bytes)} / {format_size(out_bytes)}"


_COLUMNS: Final = Listing[_Sample](
    columns=(
        Column("ID", "ID", lambda each: each.task.id, shorten=short_id),
        Column("Name", "NAME", lambda each: slot_name(each.task)),
        Column(
            "Node", "NODE", lambda each: each.node.description.hostname if each.node else short_id(each.task.node_id)
        ),
        Column("CPUPerc", "CPU %", lambda each: cpu_percent(each.before, each.now)),
        Column("MemUsage", "MEM USAGE / LIMIT", _Sample.memory_usage),
        Column("MemPerc", "MEM %", _Sample.memory_percent),
        Column(
            "NetIO", "NET I/O", lambda each: _sizes(each.now.network_receive_bytes, each.now.network_transmit_bytes)
        ),
        Column("BlockIO", "BLOCK I/O", lambda each: _sizes(each.now.block_read_bytes, each.now.block_write_bytes)),
        Column("PIDs", "PIDS", lambda each: str(each.now.pids)),
    ),
    quiet="ID",
)

_PAST_COLUMNS: Final = Listing[_PastUsage](
    columns=(
        Column("ID", "ID", lambda each: each.task.id, shorten=short_id),
        Column("Name", "NAME", lambda each: slot_name(each.task)),
        Column("Node", "NODE", lambda each: each.node.description.hostname if each.node else ""),
        Column("CPUAverage", "AVG CPU %", lambda each: f"{each.curve.cpu[0]:.2%}"),
        Column("CPUPeak", "PEAK CPU %", lambda each: f"{each.curve.cpu_peak[0]:.2%}"),
        Column("MemPeak", "PEAK MEM", _PastUsage.peak_memory),
        Column("Ended", "ENDED", _PastUsage.ended),
    ),
    quiet="ID",
)

_CLEAR = "\x1b[H\x1b[J"


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("targets", metavar="SERVICE|TASK", nargs="*", help="names, IDs or ID prefixes")
    parser.add_argument("--stack", default="", metavar="NAME", help="show only the tasks of this stack")
    parser.add_argument("--no-stream", action="store_true", help="print one sample and exit")
    parser.add_argument(
        "--since", default="", metavar="TIME", help="show averages and peaks since this time, such as 1h (at most 7d)"
    )
    add_list_options(parser, no_trunc=True)


async def _run(arguments: argparse.Namespace) -> int:
    if arguments.since:
        span_ms = now_unix_ms() - parse_time(arguments.since)
        if span_ms > defaults.USAGE_HOURLY_KEPT_MS:
            kept = format_duration(defaults.USAGE_HOURLY_KEPT_MS / 1000)
            warn(f"nodes keep their usage for {kept}, so this shows only the last {kept}")
        async with connect(arguments) as cluster:
            print_listing(_PAST_COLUMNS, await _past_rows(cluster, span_ms, arguments), arguments)
        return EXIT_OK
    async with connect(arguments) as cluster, aclosing(cluster.tasks.follow_stats(stack=arguments.stack)) as samples:
        async for sample in samples:
            tasks = select_tasks(sample.tasks, arguments.targets)
            rows = stats_rows(tasks, sample.nodes, sample.previous, sample.current, no_trunc=arguments.no_trunc)
            redraws = sys.stdout.isatty() and not arguments.no_stream and arguments.format == "table"
            if redraws:
                write_control(sys.stdout, _CLEAR)
            print_listing(_COLUMNS, rows, arguments)
            sys.stdout.flush()
            if arguments.no_stream:
                break
    return EXIT_OK


async def _past_rows(cluster: Client, span_ms: int, arguments: argparse.Namespace) -> list[dict[str, str]]:
    """Returns the rows of ``orch stats --since``: one for each task that ran in the last `span_ms`.

    The nodes provide the usage, so the rows include tasks that the managers have already deleted.
    """
    stack_id = (await cluster.stacks.get(arguments.stack)).id if arguments.stack else ""
    usage = await cluster.nodes.usage(round(span_ms, -3), steps=1, by="task", stack_id=stack_id)
    for hostname, reason in usage.errors.items():
        warn(f"the tasks of node {hostname} are missing: {reason}")
    curves = {curve.about.task_id: curve for curve in usage.curves if curve.cpu and curve.cpu_peak and curve.memory}
    listed = await (cluster.tasks.list(brief=True, stack=stack_id) if stack_id else cluster.tasks.list(brief=True))
    stored = {task.id: task for task in listed}
    nodes = await cluster.nodes.by_id(curve.node_id for curve in curves.values())
    for key, curve in sorted(curves.items(), key=lambda item: item[1].about.since_unix_ms):
        about = curve.about
        past = Task(id=key, service_id=about.service_id, service_name=about.service_name, slot=about.slot)
        past.node_id = curve.node_id
        # Reinsert the task, so that the tasks of a slot are listed from oldest to newest.
        stored[key] = stored.pop(key, past)
    tasks = select_tasks(stored.values(), arguments.targets)
    usages = (_PastUsage(task, nodes.get(task.node_id), curves[task.id]) for task in tasks if task.id in curves)
    return _PAST_COLUMNS.rows(usages, no_trunc=arguments.no_trunc)


def select_tasks(tasks: Iterable[Task], targets: Iterable[str]) -> list[Task]:
    """Returns the tasks that `targets` select by a task's or service's name or ID, or all without targets.

    Raises:
        UsageError: a target matches no task, or is ambiguous.
    """
    all_tasks = sorted(tasks, key=lambda task: natural_key(slot_name(task)))
    references = list(targets)
    if not references:
        return all_tasks
    found: dict[str, Task] = {}
    for target in references:
        matching = best_matches(
            target,
            all_tasks,
            lambda task: Names((task.id, task.service_id, container_id(task)), (task.service_name, slot_name(task))),
        )
        if len({task.service_id for task in matching}) > 1:
            raise UsageError(f"{target!r} is ambiguous", "it matches tasks of several services", "use the full ID")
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
    """Returns the rows of ``orch stats``, one for each task that has a current reading.

    `before` and `now` map task IDs to the previous and the current reading. CPU usage is relative to one core, so 200%
    means two cores.
    """
    running = (task for task in tasks if task.id in now)
    samples = (_Sample(task, nodes.get(task.node_id), before.get(task.id), now[task.id]) for task in running)
    return _COLUMNS.rows(samples, no_trunc=no_trunc)


def cpu_percent(before: TaskStats | None, now: TaskStats) -> str:
    """Formats the CPU usage between two samples, or returns ``--`` if there is no earlier sample."""
    if before is None or now.sampled_at_unix_ms <= before.sampled_at_unix_ms:
        return "--"
    spent_ns = max(now.cpu_usage_ns - before.cpu_usage_ns, 0)
    return f"{spent_ns / ((now.sampled_at_unix_ms - before.sampled_at_unix_ms) * 1_000_000) * 100:.2f}%"


STATS: Final = CommandHandler(_configure, _run)

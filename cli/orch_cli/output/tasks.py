"""Formats the rows of task lists, using Docker's terms."""

import argparse
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from orch_cli.options.filters import read_filters, take_for_manager
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing, short_id, truncate
from orch_cli.output.units import format_ago
from orch_docker.container_state import container_state
from orch_docker.filters import FilterKeys, Filters
from orch_docker.list_filters import TASK_FILTERS, task_matches
from orch_model.enums import enum_word, protocol_name
from orch_model.services.canary import is_canary
from orch_model.services.modes import Slot, is_standalone, slot_of
from orch_model.services.standalone_runs import created_at_ms, last_run
from orch_model.services.stop_delay import fixed_stop_delay_ms
from orch_model.templates.placeholders import slot_name
from orch_proto.control_pb2 import Filter
from orch_proto.objects_pb2 import Node, NodeState, Service, Task
from orch_proto.types_pb2 import PUBLISH_MODE_HOST, PortConfig, PortStatus, TaskState
from orch_support.clock import now_unix_ms
from orch_support.text import format_duration, natural_key


class _ListedTask(NamedTuple):
    """A row of a task list: a task, and the values that depend on other objects or on the command's options."""

    task: Task
    node: Node | None
    node_name: str
    error: str
    #: Whether a newer task of its slot is listed above it.
    is_older: bool
    is_canary: bool
    now_ms: int

    def name(self) -> str:
        return f" \\_ {slot_name(self.task)}" if self.is_older else slot_name(self.task)

    def desired_state(self) -> str:
        state = state_name(self.task.desired_state).capitalize()
        return f"{state} (canary)" if self.is_canary else state

    def host_ports(self) -> str:
        return ", ".join(_range_text(port, port) for port in self.task.status.ports if port.mode == PUBLISH_MODE_HOST)


TASKS: Final = Listing[_ListedTask](
    columns=(
        Column("ID", "ID", lambda each: each.task.id, shorten=short_id),
        Column("Name", "NAME", _ListedTask.name),
        Column("Image", "IMAGE", lambda each: each.task.spec.container.image),
        Column("Node", "NODE", lambda each: each.node_name),
        Column("DesiredState", "DESIRED STATE", _ListedTask.desired_state),
        Column("CurrentState", "CURRENT STATE", lambda each: current_state(each.task, each.node, each.now_ms)),
        Column("Error", "ERROR", lambda each: f'"{each.error}"' if each.error else ""),
        Column("Ports", "PORTS", _ListedTask.host_ports),
    ),
    quiet="ID",
)

ERROR_LENGTH: Final = 60  # Docker truncates at 30, which hides most reasons
_FILTERS: Final = TASK_FILTERS | {"desired-state": ("running", "shutdown", "accepted", "ready", "complete", "remove")}


def state_name(state: TaskState.ValueType) -> str:
    """Returns a state's name, such as ``running``, or its number if the state is unknown."""
    try:
        return enum_word(TaskState, state)
    except ValueError:
        return str(state)


def is_disconnected(task: Task, node: Node | None) -> bool:
    """Returns whether an unfinished task is on a node that is down, so that its real state is unknown."""
    return (
        node is not None
        and node.status.state == NodeState.NODE_STATE_DOWN
        and task.status.state <= TaskState.TASK_STATE_RUNNING
    )


def current_state(task: Task, node: Node | None, now_ms: int) -> str:
    """Formats the CURRENT STATE column, such as ``Running 2 minutes ago`` or ``Disconnected 5 seconds ago``."""
    if node is not None and is_disconnected(task, node):
        return f"Disconnected {format_ago(node.status.since_unix_ms, now_ms)}".rstrip()
    if is_standalone(task) and task.status.state == TaskState.TASK_STATE_READY:
        since_ms = last_run(task).finished_at_unix_ms or created_at_ms(task)
        return f"{container_state(task).capitalize()} {format_ago(since_ms, now_ms)}".rstrip()
    paused = task.status.state == TaskState.TASK_STATE_RUNNING and task.status.paused
    word = f"{state_name(task.status.state).capitalize()}{' (paused)' if paused else ''}"
    return f"{word} {format_ago(task.status.timestamp_unix_ms, now_ms)}".rstrip()


def task_reason(task: Task, node: Node | None = None, now_ms: int = 0) -> str:
    """Returns the text for a task's ERROR column: its error, a warning or why it waits. Empty if none."""
    status = task.status
    if node is not None and is_disconnected(task, node):
        seen = f"node down, last seen {state_name(status.state)}"
        left_ms = node.status.since_unix_ms + task.spec.disconnect_grace_ms - now_ms
        if task.desired_state > TaskState.TASK_STATE_RUNNING or left_ms <= 0:
            return seen
        return f"{seen}; waiting up to {format_duration(left_ms / 1000)}".lower()
    return status.error or status.notice or _rollout_note(task)


def _rollout_note(task: Task) -> str:
    if task.status.state == TaskState.TASK_STATE_RUNNING:
        if task.graceful_replacement_since_unix_ms:
            return "serving until another task takes over"
        delay_ms = fixed_stop_delay_ms(task) if task.desired_state > TaskState.TASK_STATE_RUNNING else 0
        if delay_ms:
            return f"serving for a stop delay of {delay_ms / 1000:g} s"
    is_live = task.desired_state <= TaskState.TASK_STATE_RUNNING
    return f"stop-first used: {task.stop_first_reason}" if task.stop_first_reason and is_live else ""


def _last_failures(tasks: Iterable[Task]) -> dict[tuple[str, Slot], Task]:
    failures: dict[tuple[str, Slot], Task] = {}
    for task in sorted(tasks, key=lambda each: each.status.timestamp_unix_ms):
        if task.status.state in (TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_REJECTED):
            failures[(task.service_id, slot_of(task))] = task
    return failures


def _restart_reason(task: Task, failures: Mapping[tuple[str, Slot], Task]) -> str:
    """Returns the previous failure in a restarting task's slot, for the task's ERROR column.

    The result is empty once the task is running, or if it is not a restart.
    """
    failed = failures.get((task.service_id, slot_of(task)))
    is_restarting = task.restart_count > 0 and task.status.state < TaskState.TASK_STATE_RUNNING
    if failed is None or not is_restarting:
        return ""
    return f"{failed.status.error or state_name(failed.status.state)} ({task.restart_count} times in a row)"


def task_rows(
    tasks: Iterable[Task],
    nodes: Mapping[str, Node],
    *,
    no_trunc: bool = False,
    resolve: bool = True,
    now_ms: int | None = None,
    earlier: Iterable[Task] = (),
    services: Iterable[Service] = (),
) -> list[dict[str, str]]:
    """Returns the rows of a task list such as ``orch ps``, sorted by service and slot.

    Within a slot, live tasks come first, and then the newest. `earlier` has tasks that are not listed, but whose
    failures are shown in the rows of their replacements. Tasks that are canaries of one of the `services` are marked.
    """
    by_id = {service.id: service for service in services}
    failures = _last_failures(earlier)
    now_ms = now_ms if now_ms is not None else now_unix_ms()
    ordered = sorted(
        tasks,
        key=lambda task: (
            natural_key(task.service_name),
            task.slot,
            task.node_id if not task.slot else "",
            task.desired_state > TaskState.TASK_STATE_RUNNING,
            -task.meta.created_at_unix_ms,
        ),
    )
    rows = []
    previous = ""
    for task in ordered:
        name = slot_name(task)
        node = nodes.get(task.node_id)
        node_name = node.description.hostname if node is not None and resolve else ""
        error = task_reason(task, node, now_ms) or _restart_reason(task, failures)
        listed = _ListedTask(
            task,
            node,
            node_name=node_name or short_id(task.node_id, full=no_trunc or resolve),
            error=error if no_trunc else truncate(error, ERROR_LENGTH),
            is_older=name == previous,
            is_canary=task.service_id in by_id and is_canary(task, by_id[task.service_id]),
            now_ms=now_ms,
        )
        rows.append(TASKS.row(listed, no_trunc=no_trunc))
        previous = name
    return rows


def format_ports(ports: Iterable[PortConfig]) -> str:
    """Formats a service's ports for the PORTS column, leaving out those published in host mode."""
    return join_ports(port for port in ports if port.mode != PUBLISH_MODE_HOST)


def join_ports(ports: Iterable[PortConfig]) -> str:
    """Formats ports as ``*:8080->80/tcp``, merging consecutive ones into ranges: ``*:80-81->80-81/tcp``."""
    ranges: list[list[PortConfig]] = []
    for port in sorted(ports, key=lambda item: (item.host_ip, item.protocol, item.target_port, item.published_port)):
        if ranges and _follows(port, ranges[-1][-1]):
            ranges[-1].append(port)
        else:
            ranges.append([port])
    return ", ".join(_range_text(each[0], each[-1]) for each in ranges)


def _follows(port: PortConfig, previous: PortConfig) -> bool:
    return (
        port.host_ip == previous.host_ip
        and protocol_name(port.protocol) == protocol_name(previous.protocol)
        and port.published_port == previous.published_port + 1
        and port.target_port == previous.target_port + 1
    )


def _range_text(first: PortConfig | PortStatus, last: PortConfig | PortStatus) -> str:
    published = str(first.published_port)
    target = str(first.target_port)
    if last is not first:
        published += f"-{last.published_port}"
        target += f"-{last.target_port}"
    return f"{first.host_ip or '*'}:{published}->{target}/{protocol_name(first.protocol)}"


def add_task_list_options(parser: argparse.ArgumentParser, more_filters: FilterKeys | None = None) -> None:
    """Adds the options of the commands that list tasks: the usual list options, filters and ``--no-resolve``."""
    parser.add_argument("--no-resolve", action="store_true", help="show node IDs instead of names")
    add_list_options(parser, no_trunc=True, filters={**_FILTERS, **(more_filters or {})})


def read_task_filters(arguments: argparse.Namespace) -> tuple[list[Filter], Filters]:
    """Parses a task list's ``--filter`` options into (filters for the manager, filters to apply locally)."""
    filters = read_filters(arguments)
    return take_for_manager(filters, "id", "node", "service", "stack", "desired-state"), filters


def select_tasks(filters: Filters, tasks: Iterable[Task]) -> list[Task]:
    """Returns the tasks that match the ``name`` and ``label`` filters, as in ``docker service ps``."""
    return [task for task in tasks if task_matches(filters, task, task.service_labels)]


def print_tasks(
    tasks: Iterable[Task],
    nodes: Mapping[str, Node],
    arguments: argparse.Namespace,
    earlier: Iterable[Task] = (),
    services: Sequence[Service] = (),
) -> None:
    """Prints a task list, in the format that the command's options select.

    Each of the `services` that has a reconcile error gets its own row at the top, because such a service may have no
    tasks. `earlier` has unlisted tasks, whose failures are shown in the rows of their replacements.
    """
    rows = task_rows(
        tasks, nodes, no_trunc=arguments.no_trunc, resolve=not arguments.no_resolve, earlier=earlier, services=services
    )
    error_rows = (
        [] if arguments.quiet else [_reconcile_error_row(service) for service in services if service.reconcile_error]
    )
    print_listing(TASKS, error_rows + rows, arguments)


def _reconcile_error_row(service: Service) -> dict[str, str]:
    return {
        **dict.fromkeys(TASKS.headers(), ""),
        "Name": service.spec.annotations.name,
        "Image": service.spec.task.container.image,
        "CurrentState": "Reconcile error",
        "Error": f'"{service.reconcile_error}"',
    }

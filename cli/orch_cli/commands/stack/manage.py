"""``orch stack``: lists, inspects and removes stacks."""

from __future__ import annotations

import argparse
import json
import sys
import time
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final

import yaml

from orch_cli.commands.inspect import run_inspect
from orch_cli.commands.stack.files import add_file_options, read_files
from orch_cli.connection import calling, control
from orch_cli.deploy.watch import StackState, follow, stack_filter
from orch_cli.errors import EXIT_ERROR, EXIT_OK, EXIT_TIMEOUT, CliError, format_error
from orch_cli.handler import CommandHandler
from orch_cli.output.inspection import add_inspect_options
from orch_cli.output.listing import Listing, add_list_options, natural_key, print_listing
from orch_cli.output.services import SERVICE_FILTERS, SERVICES, service_rows
from orch_cli.output.tasks import TASK_FILTERS, TASKS, task_rows
from orch_cli.output.units import format_ago
from orch_cli.queries import CALL_TIMEOUT_S, fetch, get, nodes_by_id, note, parse_filters
from orch_compose.loader import build_stack, load_model
from orch_compose.syntax.nodes import to_plain
from orch_proto.control_pb2 import Filter, RemoveStackRequest
from orch_proto.objects_pb2 import Service, Stack, Task
from orch_proto.types_pb2 import (
    OBJECT_KIND_SERVICE,
    OBJECT_KIND_STACK,
    OBJECT_KIND_TASK,
    OBJECT_KIND_VOLUME,
    ObjectKind,
)
from orch_rpc.errors import NotFound, OrchError

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

STACKS: Final = Listing(
    columns=(("Name", "NAME"), ("Services", "SERVICES")),
    quiet="Name",
    extra=(("ID", "ID"), ("Version", "VERSION"), ("Updated", "UPDATED"), ("Author", "AUTHOR"), ("State", "STATE")),
)
_HISTORY_COLUMNS: Final = Listing(
    columns=(
        ("Version", "VERSION"),
        ("Deployed", "DEPLOYED"),
        ("Author", "AUTHOR"),
        ("Services", "SERVICES"),
        ("Message", "MESSAGE"),
    ),
    quiet="Version",
)
REMOVE_TIMEOUT_S: Final = 120.0  # longer than any usual grace period


# ---- ls ----------------------------------------------------------------------------------------------


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    add_list_options(parser)


async def _run_ls(arguments: argparse.Namespace) -> int:

    async with control(arguments.host) as stub:
        stacks = await fetch(stub, OBJECT_KIND_STACK)
    rows = []
    for stack in stacks:
        assert isinstance(stack, Stack)
        rows.append(
            {
                "ID": stack.id,
                "Name": stack.annotations.name,
                "Services": str(len(stack.current.spec.services)),
                "Version": str(stack.current.number),
                "Updated": format_ago(stack.current.deployed_at_unix_ms),
                "Author": stack.current.author,
                "State": "removing" if stack.pending_delete else "",
            }
        )
    rows.sort(key=lambda row: natural_key(row["Name"]))
    print_listing(STACKS, rows, arguments)
    return EXIT_OK


# ---- ps, services ------------------------------------------------------------------------------------


async def _find(stub: ControlAsyncStub, name: str) -> Stack | None:

    try:
        stack = await get(stub, OBJECT_KIND_STACK, name)
    except NotFound:
        return None
    assert isinstance(stack, Stack)
    return stack


def _stack_filter(stack: Stack) -> Filter:

    return Filter(key="stack", values=[stack.id, stack.annotations.name])


def _configure_ps(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("stack", metavar="STACK")
    parser.add_argument("--no-resolve", action="store_true", help="show node IDs instead of names")
    add_list_options(parser, no_trunc=True, filters=True)


async def _run_ps(arguments: argparse.Namespace) -> int:

    filters = parse_filters(arguments.filter, TASK_FILTERS)
    async with control(arguments.host) as stub:
        stack = await _find(stub, arguments.stack)
        if stack is None:
            raise CliError(
                f"nothing found in stack: {arguments.stack}", "there is no such stack", "`orch stack ls` lists them"
            )
        tasks = await fetch(stub, OBJECT_KIND_TASK, [*filters, _stack_filter(stack)])
        nodes = await nodes_by_id(stub)
    own = [task for task in tasks if isinstance(task, Task) and task.stack_id in ("", stack.id)]
    print_listing(
        TASKS, task_rows(own, nodes, no_trunc=arguments.no_trunc, resolve=not arguments.no_resolve), arguments
    )
    return EXIT_OK


def _configure_services(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("stack", metavar="STACK")
    add_list_options(parser, filters=True)


async def _run_services(arguments: argparse.Namespace) -> int:

    filters = parse_filters(arguments.filter, SERVICE_FILTERS)
    async with control(arguments.host) as stub:
        stack = await _find(stub, arguments.stack)
        if stack is None:
            note(f"Nothing found in stack: {arguments.stack}")
            return EXIT_OK
        services = await fetch(stub, OBJECT_KIND_SERVICE, [*filters, _stack_filter(stack)])
        tasks = await fetch(stub, OBJECT_KIND_TASK, [_stack_filter(stack)])
    rows = service_rows(
        [item for item in services if isinstance(item, Service)], [item for item in tasks if isinstance(item, Task)]
    )
    print_listing(SERVICES, rows, arguments)
    return EXIT_OK


# ---- rm ----------------------------------------------------------------------------------------------


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("stacks", metavar="STACK", nargs="+")
    parser.add_argument("-d", "--detach", action="store_true", help="do not wait for the removal to finish")


async def _run_rm(arguments: argparse.Namespace) -> int:

    status = EXIT_OK
    async with control(arguments.host) as stub:
        for name in arguments.stacks:
            try:
                status = max(status, await _remove(stub, name, detach=arguments.detach))
            except NotFound:
                note(f"Nothing found in stack: {name}")
            except OrchError as error:
                print(format_error(error.what, error.why, error.advice), file=sys.stderr)
                status = EXIT_ERROR
    return status


async def _remove(stub: ControlAsyncStub, name: str, *, detach: bool) -> int:
    """Removes a stack and, unless detached, waits for the removal to finish."""
    started = time.monotonic()
    stack = await _find(stub, name)
    with calling(f"remove the stack {name}"):
        response = await stub.RemoveStack(RemoveStackRequest(name=name), timeout=CALL_TIMEOUT_S)
    for change in response.changes:
        if change.kind != OBJECT_KIND_VOLUME:
            print(f"Removing {ObjectKind.Name(change.kind).removeprefix('OBJECT_KIND_').lower()} {change.name}")
    sys.stdout.flush()
    if not detach:
        left = await _wait_removed(stub, name, response.stack_id, started + REMOVE_TIMEOUT_S)
        if left:
            note(
                format_error(
                    f"the stack {name} has not been removed yet",
                    f"{left} tasks are left after {REMOVE_TIMEOUT_S:g} s",
                    f"the removal continues; `orch stack ps {name}` shows what is left",
                )
            )
            return EXIT_TIMEOUT
    volumes = [volume.annotations.name for volume in stack.current.spec.volumes] if stack is not None else []
    if volumes:
        note(f"volumes and their data were kept: {', '.join(volumes)}")
    return EXIT_OK


async def _wait_removed(stub: ControlAsyncStub, name: str, stack_id: str, deadline: float) -> int:
    """Waits until the stack and its tasks are gone. Returns the number of tasks that remain."""
    state = StackState(name)
    async with aclosing(follow(stub, state, [stack_filter(stack_id, name)], deadline)) as changes:
        async for _ in changes:
            gone = state.stack is None or state.stack.id != stack_id
            if gone and not any(
                task.stack_id in ("", stack_id) for own in state.tasks.values() for task in own.values()
            ):
                return 0
    return max(state.task_count(), 1)


# ---- config ------------------------------------------------------------------------------------------


def _configure_config(parser: argparse.ArgumentParser) -> None:
    add_file_options(parser)
    parser.add_argument("--format", choices=("yaml", "json"), default="yaml", help="output format")
    parser.add_argument("-q", "--quiet", action="store_true", help="validate without printing the result")


def _run_config(arguments: argparse.Namespace) -> int:
    """Validates the stack files and prints the merged, interpolated result."""
    files, options = read_files(arguments)
    model = load_model(files, options)
    loaded = build_stack(model, "", check_only=True)
    for warning in loaded.warnings:
        print(f"warning: {warning}", file=sys.stderr)
    if arguments.quiet:
        return EXIT_OK
    plain = to_plain(model.root)
    assert isinstance(plain, dict)
    result = {"name": model.name, **{key: value for key, value in plain.items() if key not in ("name", "version")}}
    escaped = _escape(result)
    if arguments.format == "json":
        print(json.dumps(escaped, indent=2, ensure_ascii=False))
    else:
        dumper = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
        print(yaml.dump(escaped, Dumper=dumper, sort_keys=False, allow_unicode=True), end="")
    return EXIT_OK


def _escape(value: Any) -> Any:
    """Doubles dollar signs, so that the output can be read again."""
    if isinstance(value, str):
        return value.replace("$", "$$")
    if isinstance(value, list):
        return [_escape(item) for item in value]
    if isinstance(value, dict):
        return {key: _escape(item) for key, item in value.items()}
    return value


# ---- inspect, history --------------------------------------------------------------------------------


def _configure_inspect(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="STACK", nargs="+")
    add_inspect_options(parser)


def _configure_history(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("stack", metavar="STACK")
    add_list_options(parser)


async def _run_history(arguments: argparse.Namespace) -> int:

    async with control(arguments.host) as stub:
        stack = await _find(stub, arguments.stack)
    if stack is None:
        raise CliError(f"there is no stack {arguments.stack}", "", "`orch stack ls` lists them")
    versions = [stack.current, *(version for version in stack.history if version.number != stack.current.number)]
    rows = [
        {
            "Version": str(version.number),
            "Deployed": format_ago(version.deployed_at_unix_ms),
            "Author": version.author,
            "Services": str(len(version.spec.services)),
            "Message": version.message,
        }
        for version in versions
    ]
    print_listing(_HISTORY_COLUMNS, rows, arguments)
    return EXIT_OK


LS: Final = CommandHandler(_configure_ls, _run_ls)
PS: Final = CommandHandler(_configure_ps, _run_ps)
LIST_SERVICES: Final = CommandHandler(_configure_services, _run_services)
RM: Final = CommandHandler(_configure_rm, _run_rm)
CONFIG: Final = CommandHandler(_configure_config, _run_config)
INSPECT: Final = CommandHandler(_configure_inspect, run_inspect)
HISTORY: Final = CommandHandler(_configure_history, _run_history)

"""``orch stack``: lists, stops and starts stacks."""

import argparse
from functools import partial
from typing import Final

import orch
from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, CliError, note
from orch_cli.handler import CommandHandler
from orch_cli.options.filters import read_filters
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing
from orch_cli.output.services import SERVICES, service_rows
from orch_cli.output.tasks import add_task_list_options, print_tasks, read_task_filters, select_tasks
from orch_cli.output.units import format_ago
from orch_cli.output.waiting import Waiter, add_wait_options
from orch_docker.list_filters import SERVICE_FILTERS, service_matches
from orch_model.reconcile_errors import reconcile_error_filter
from orch_proto.objects_pb2 import Stack
from orch_support.text import natural_key


def _state(stack: Stack) -> str:
    if stack.pending_delete:
        return "removing"
    return "stopped" if stack.stopped_since_unix_ms else ""


STACKS: Final = Listing[Stack](
    columns=(
        Column("Name", "NAME", lambda stack: stack.annotations.name),
        Column("Services", "SERVICES", lambda stack: str(len(stack.current.spec.services))),
    ),
    quiet="Name",
    extra=(
        Column("ID", "ID", lambda stack: stack.id),
        Column("Release", "RELEASE", lambda stack: str(stack.current.number)),
        Column("Updated", "UPDATED", lambda stack: format_ago(stack.current.deployed_at_unix_ms)),
        Column("Author", "AUTHOR", lambda stack: stack.current.author),
        Column("State", "STATE", _state),
        Column("Team", "TEAM", lambda stack: stack.team),
    ),
)


# ---- ls ----------------------------------------------------------------------------------------------


async def _run_ls(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        stacks = await cluster.stacks.list()
    rows = sorted(STACKS.rows(stacks), key=lambda row: natural_key(row["Name"]))
    listing = STACKS.also_showing("Team") if any(stack.team for stack in stacks) else STACKS
    if any(stack.stopped_since_unix_ms for stack in stacks):
        listing = listing.also_showing("State")
    print_listing(listing, rows, arguments)
    return EXIT_OK


# ---- ps, services ------------------------------------------------------------------------------------


async def _find(cluster: orch.Client, name: str) -> Stack | None:
    try:
        return await cluster.stacks.get(name)
    except orch.NotFound:
        return None


def _configure_ps(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("stack", metavar="STACK", help="name or ID of the stack")
    add_task_list_options(parser)


async def _run_ps(arguments: argparse.Namespace) -> int:
    for_manager, filters = read_task_filters(arguments)
    async with connect(arguments) as cluster:
        stack = await _find(cluster, arguments.stack)
        if stack is None:
            raise CliError(
                f"nothing found in stack: {arguments.stack}", "there is no such stack", "`orch stack ls` lists them"
            )
        tasks = await cluster.tasks.list(*for_manager, brief=True, stack=[stack.id, stack.annotations.name])
        tasks = select_tasks(filters, tasks)
        services = await cluster.services.list(*for_manager, reconcile_error_filter(), stack=stack.id)
        services = [each for each in services if service_matches(filters, each)]
        services += [each for each in await cluster.services.list(stack=stack.id) if not each.reconcile_error]
        nodes = await cluster.nodes.by_id(task.node_id for task in tasks)
    print_tasks([task for task in tasks if task.stack_id in ("", stack.id)], nodes, arguments, services=services)
    return EXIT_OK


def _configure_services(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("stack", metavar="STACK", help="name or ID of the stack")
    add_list_options(parser, filters=SERVICE_FILTERS)


async def _run_services(arguments: argparse.Namespace) -> int:
    filters = read_filters(arguments)
    async with connect(arguments) as cluster:
        stack = await _find(cluster, arguments.stack)
        if stack is None:
            note(f"Nothing found in stack: {arguments.stack}")
            return EXIT_OK
        services = await cluster.services.list(stack=[stack.id, stack.annotations.name])
        services = [each for each in services if service_matches(filters, each)]
        counts = await cluster.services.task_counts(stack=[stack.id, stack.annotations.name])
    print_listing(SERVICES, service_rows(services, counts), arguments)
    return EXIT_OK


# ---- stop, start -------------------------------------------------------------------------------------


def _configure_stop_or_start(awaited: str, parser: argparse.ArgumentParser) -> None:
    parser.add_argument("stack", metavar="STACK", help="name or ID of the stack")
    parser.add_argument(
        "services", metavar="SERVICE", nargs="*", help="name of a service in the stack (default: all its services)"
    )
    add_wait_options(parser, awaited)


async def _run_stop(arguments: argparse.Namespace) -> int:
    waiter = Waiter(arguments)
    async with connect(arguments, waiter.on_notice) as cluster:
        change = await cluster.stacks.stop(arguments.stack, *arguments.services, wait=False)
        for name in change.changed:
            print(f"Stopping service {name}", flush=True)
        if not change.changed:
            print("Nothing to stop", flush=True)
        return await _follow_state_change(cluster, change, waiter, "stop")


async def _run_start(arguments: argparse.Namespace) -> int:
    waiter = Waiter(arguments)
    async with connect(arguments, waiter.on_notice) as cluster:
        change = await cluster.stacks.start(arguments.stack, *arguments.services, wait=False)
        for name in change.changed:
            print(f"Starting service {name}", flush=True)
        if not change.changed:
            print("Nothing to start", flush=True)
        return await _follow_state_change(cluster, change, waiter, "start")


async def _follow_state_change(cluster: orch.Client, change: orch.StackStateChange, waiter: Waiter, noun: str) -> int:
    name = change.name
    updates = cluster.stacks.follow_state_change(change, timeout_s=waiter.timeout_s)
    return await waiter.wait(cluster, updates, f"the {noun} of the stack {name}", f"orch stack ps {name}", name)


LS: Final = CommandHandler(partial(add_list_options, quiet="names"), _run_ls)
PS: Final = CommandHandler(_configure_ps, _run_ps)
LIST_SERVICES: Final = CommandHandler(_configure_services, _run_services)
STOP: Final = CommandHandler(partial(_configure_stop_or_start, "the tasks to exit"), _run_stop)
START: Final = CommandHandler(partial(_configure_stop_or_start, "the tasks to run"), _run_start)

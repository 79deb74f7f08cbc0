"""``orch service``: services, their tasks and their output."""

from __future__ import annotations

import argparse
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, UsageError
from orch_cli.handler import CommandHandler
from orch_cli.inspector import run_inspect
from orch_cli.output.inspection import add_inspect_options
from orch_cli.output.listing import add_list_options, print_listing
from orch_cli.output.services import SERVICE_FILTERS, SERVICES, service_rows
from orch_cli.output.tasks import TASK_FILTERS, TASKS, task_rows
from orch_cli.queries import for_each, parse_filters
from orch_cli.waiting import Waiter, add_wait_options
from orch_model.services.modes import desired_tasks
from orch_proto import defaults
from orch_proto.objects_pb2 import Service, Task


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    add_list_options(parser, filters=True)


async def _run_ls(arguments: argparse.Namespace) -> int:
    filters = parse_filters(arguments.filter, SERVICE_FILTERS)
    async with connect(arguments) as cluster:
        services = await cluster.services.list(*filters)
        tasks = await cluster.tasks.list(brief=True)
    print_listing(SERVICES, service_rows(services, tasks), arguments)
    return EXIT_OK


def _configure_ps(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="SERVICE", nargs="+")
    parser.add_argument("--no-resolve", action="store_true", help="show node IDs instead of names")
    add_list_options(parser, no_trunc=True, filters=True)


async def _run_ps(arguments: argparse.Namespace) -> int:
    filters = parse_filters(arguments.filter, TASK_FILTERS)
    found: list[Service] = []
    tasks: list[Task] = []
    async with connect(arguments) as cluster:

        async def handle(reference: str) -> None:
            found.append(await cluster.services.get(reference))

        status = await for_each(arguments.references, handle)
        identifiers = {service.id for service in found}
        if found:
            values = [*identifiers, *(service.spec.annotations.name for service in found)]
            listed = await cluster.tasks.list(*filters, brief=True, service=values)
            tasks = [task for task in listed if task.service_id in identifiers]
        nodes = await cluster.nodes.by_id()
    rows = task_rows(tasks, nodes, no_trunc=arguments.no_trunc, resolve=not arguments.no_resolve)
    print_listing(TASKS, rows, arguments)
    return status


# ---- scale -------------------------------------------------------------------------------------------


def _configure_scale(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("scales", metavar="SERVICE=REPLICAS", nargs="+")
    add_wait_options(parser)


def parse_scales(texts: list[str]) -> dict[str, int]:
    """Parses ``SERVICE=REPLICAS`` arguments.

    Raises:
        UsageError: an argument is malformed, or the count is too large.
    """
    result = {}
    for text in texts:
        name, equals, count = text.rpartition("=")
        if not equals or not name or not (count.isascii() and count.isdigit()):
            raise UsageError(f"invalid argument {text!r}", "expected SERVICE=REPLICAS", "for example shop_web=5")
        if int(count) > defaults.MAX_REPLICAS:
            raise UsageError(f"cannot scale {name} to {count}", f"at most {defaults.MAX_REPLICAS} tasks per service")
        result[name] = int(count)
    return result


async def _run_scale(arguments: argparse.Namespace) -> int:
    scales = parse_scales(arguments.scales)
    waiter = Waiter(arguments)
    async with connect(arguments, waiter.on_notice) as cluster:
        services = await cluster.services.scale_many(scales)
        for service in services:
            print(f"{service.spec.annotations.name} scaled to {desired_tasks(service)}", flush=True)
        return await waiter.wait_for_services(cluster, services)


# ---- rollback, restart -------------------------------------------------------------------------------


def _configure_change(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="SERVICE", nargs="+", help="name, ID or ID prefix")
    add_wait_options(parser)


async def _run_rollback(arguments: argparse.Namespace) -> int:
    return await _change(arguments, rollback=True)


async def _run_restart(arguments: argparse.Namespace) -> int:
    return await _change(arguments, rollback=False)


async def _change(arguments: argparse.Namespace, *, rollback: bool) -> int:
    """Rolls services back or restarts their tasks, as a rolling update."""
    waiter, services = Waiter(arguments), []
    async with connect(arguments, waiter.on_notice) as cluster:
        for reference in arguments.references:
            changed = await (cluster.services.rollback(reference) if rollback else cluster.services.restart(reference))
            services.append(changed.value)
            verb = "is rolling back to its previous version" if rollback else "is restarting"
            print(f"{changed.value.spec.annotations.name} {verb}", flush=True)
        return await waiter.wait_for_services(cluster, services, rolling_back=rollback)


# ---- inspect, rm -------------------------------------------------------------------------------------


def _configure_references(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="SERVICE", nargs="+", help="name, ID or ID prefix")


def _configure_inspect(parser: argparse.ArgumentParser) -> None:
    _configure_references(parser)
    add_inspect_options(parser)


async def _run_rm(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:

        async def handle(reference: str) -> None:
            await cluster.services.remove(reference)
            print(reference)

        return await for_each(arguments.references, handle)


LS: Final = CommandHandler(_configure_ls, _run_ls)
PS: Final = CommandHandler(_configure_ps, _run_ps)
INSPECT: Final = CommandHandler(_configure_inspect, run_inspect)
SCALE: Final = CommandHandler(_configure_scale, _run_scale)
ROLLBACK: Final = CommandHandler(_configure_change, _run_rollback)
RESTART: Final = CommandHandler(_configure_change, _run_restart)
RM: Final = CommandHandler(_configure_references, _run_rm)

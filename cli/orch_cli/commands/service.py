"""``orch service``: lists, scales, restarts and removes services."""

import argparse
import sys
from functools import partial
from typing import Final

import orch
from orch_cli.connection import connect, for_each
from orch_cli.errors import EXIT_OK, UsageError, note, warn
from orch_cli.handler import CommandHandler
from orch_cli.options.filters import read_filters, take_for_manager
from orch_cli.output.listing import add_list_options, print_listing
from orch_cli.output.routes import canary_table
from orch_cli.output.services import SERVICES, note_without_tasks, service_rows
from orch_cli.output.tasks import add_task_list_options, print_tasks, read_task_filters, select_tasks
from orch_cli.output.waiting import Waiter, add_wait_options
from orch_docker.filters import filter_keys
from orch_docker.list_filters import SERVICE_FILTERS, service_matches
from orch_model.job_runs import active_run
from orch_model.services.canary import has_canary
from orch_model.services.modes import desired_tasks, is_scheduled, is_stopped, start_command
from orch_proto import defaults
from orch_proto.objects_pb2 import Service, Task
from orch_support.text import is_decimal


async def _run_ls(arguments: argparse.Namespace) -> int:
    filters = read_filters(arguments)
    of_stacks = take_for_manager(filters, "stack")
    async with connect(arguments) as cluster:
        services = [each for each in await cluster.services.list(*of_stacks) if service_matches(filters, each)]
        counts = await cluster.services.task_counts(*of_stacks)
    print_listing(SERVICES, service_rows(services, counts), arguments)
    return EXIT_OK


def _configure_ps(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="SERVICE", nargs="+", help="name, ID or ID prefix")
    add_task_list_options(parser)


async def _run_ps(arguments: argparse.Namespace) -> int:
    for_manager, filters = read_task_filters(arguments)
    found: list[Service] = []
    tasks: list[Task] = []
    async with connect(arguments) as cluster:

        async def handle(reference: str) -> None:
            found.append(await cluster.services.get(reference))

        status = await for_each(arguments.references, handle)
        identifiers = {service.id for service in found}
        if found:
            listed = await cluster.tasks.list(*for_manager, brief=True, service=identifiers)
            tasks = [task for task in select_tasks(filters, listed) if task.service_id in identifiers]
        print_tasks(tasks, await cluster.nodes.by_id(task.node_id for task in tasks), arguments, services=found)
        if not arguments.quiet:
            note_without_tasks(found)
            for service in filter(has_canary, found):
                await _note_canary(cluster, service)
    return status


async def _note_canary(cluster: orch.Client, service: Service) -> None:
    if table := await canary_table(cluster, service):
        canary = service.spec.canary
        share = f", set to {canary.traffic * 100:g}% of the requests" if canary.HasField("traffic") else ""
        sys.stdout.flush()
        note("\n".join([f"\n{service.spec.annotations.name} has a canary{share}:", *table]))


# ---- scale -------------------------------------------------------------------------------------------


def _configure_scale(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "scales", metavar="SERVICE=REPLICAS", nargs="+", help="a service and its new number of replicas"
    )
    add_wait_options(parser)


def parse_scales(texts: list[str]) -> dict[str, int]:
    """Parses ``SERVICE=REPLICAS`` arguments into a dict of replica counts by service.

    Raises:
        UsageError: an argument is malformed, or the count is too large.
    """
    result = {}
    for text in texts:
        name, _, count = text.rpartition("=")
        if not name or not is_decimal(count):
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
            print(f"{service.spec.annotations.name} scaled to {desired_tasks(Service(spec=service.spec))}", flush=True)
            if is_stopped(service):
                note(f"It stays stopped until `{start_command(service)}`.")
            elif service.spec.HasField("autoscale"):
                effect = "continues from this count" if desired_tasks(service) else "is suspended until you scale it up"
                note(f"It is autoscaled: autoscaling {effect}.")
        return await waiter.wait_for_services(cluster, services, scaling=True)


# ---- rollback, restart -------------------------------------------------------------------------------


def _configure_references(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="SERVICE", nargs="+", help="name, ID or ID prefix")


def _configure_change(parser: argparse.ArgumentParser) -> None:
    _configure_references(parser)
    add_wait_options(parser)


def _configure_rollback(parser: argparse.ArgumentParser) -> None:
    _configure_change(parser)
    parser.add_argument("--run-jobs", action="store_true", help="run a restored job or one-shot task again")


def _restart_text(service: Service) -> str:
    run = active_run(service) if is_scheduled(service) else None
    if run is None:
        return "is restarting"
    return f"has started run {run.number}: `orch job history {service.spec.annotations.name}` shows how it ends"


async def change_services(arguments: argparse.Namespace, *, rollback: bool) -> int:
    """Runs ``orch service rollback`` if `rollback` is set, or else ``orch service restart``.

    Each named service gets a rolling update. The command waits for the updates and returns the exit status.
    """
    waiter = Waiter(arguments)
    services: list[Service] = []
    async with connect(arguments, waiter.on_notice) as cluster:

        async def change(reference: str) -> None:
            if rollback:
                changed = await cluster.services.rollback(reference, run_jobs=arguments.run_jobs)
            else:
                changed = await cluster.services.restart(reference)
            warn(*changed.warnings)
            services.append(changed.value)
            verb = "is rolling back to its last successful revision" if rollback else _restart_text(changed.value)
            print(f"{changed.value.spec.annotations.name} {verb}", flush=True)

        failed = await for_each(arguments.references, change)
        status = await waiter.wait_for_services(cluster, services, rolling_back=rollback)
        has_rolled_back = rollback and bool(services) and status == EXIT_OK
        if has_rolled_back:
            status = await waiter.wait_for_routes(cluster, services)
        return failed or status


# ---- rm ----------------------------------------------------------------------------------------------


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    _configure_references(parser)
    add_wait_options(parser, "the processes to exit")


async def _run_rm(arguments: argparse.Namespace) -> int:
    waiter = Waiter(arguments)
    removed: list[Service] = []
    async with connect(arguments, waiter.on_notice) as cluster:

        async def remove(reference: str) -> None:
            removed.append(await cluster.services.remove(reference, wait=False))
            print(reference, flush=True)

        status = await for_each(arguments.references, remove)
        if not removed:
            return status
        updates = cluster.services.follow_removal(*removed, timeout_s=waiter.left_s)
        subject = f"the removal of {', '.join(service.spec.annotations.name for service in removed)}"
        return await waiter.wait(cluster, updates, subject, "orch ps") or status


LS: Final = CommandHandler(partial(add_list_options, filters=SERVICE_FILTERS | filter_keys("stack")), _run_ls)
PS: Final = CommandHandler(_configure_ps, _run_ps)
SCALE: Final = CommandHandler(_configure_scale, _run_scale)
ROLLBACK: Final = CommandHandler(_configure_rollback, partial(change_services, rollback=True))
RESTART: Final = CommandHandler(_configure_change, partial(change_services, rollback=False))
RM: Final = CommandHandler(_configure_rm, _run_rm)

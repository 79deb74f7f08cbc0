"""``orch service``: services, their tasks and their output."""

from __future__ import annotations

import argparse
import sys
import time
from typing import TYPE_CHECKING, Final

from orch_cli.commands.inspect import run_inspect
from orch_cli.commands.objects import remove
from orch_cli.commands.stack.deploy import parse_timeout_s, print_last_lines
from orch_cli.connection import calling, control
from orch_cli.deploy.convergence import ServiceConvergence
from orch_cli.deploy.progress import make_progress
from orch_cli.deploy.wait import wait_converged
from orch_cli.errors import EXIT_OK, EXIT_TIMEOUT, EXIT_UNPLACEABLE, UsageError, format_error
from orch_cli.handler import CommandHandler
from orch_cli.output.inspection import add_inspect_options
from orch_cli.output.listing import add_list_options, print_listing
from orch_cli.output.services import SERVICE_FILTERS, SERVICES, service_rows
from orch_cli.output.tasks import TASK_FILTERS, TASKS, task_rows
from orch_cli.queries import CALL_TIMEOUT_S, fetch, for_each, get, nodes_by_id, note, parse_filters
from orch_model.services.modes import desired_tasks
from orch_proto import defaults
from orch_proto.control_pb2 import Filter, ScaleServicesRequest, ServiceScale, UpdateRequest
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE, OBJECT_KIND_TASK

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub


def _configure_ls(parser: argparse.ArgumentParser) -> None:
    add_list_options(parser, filters=True)


async def _run_ls(arguments: argparse.Namespace) -> int:

    filters = parse_filters(arguments.filter, SERVICE_FILTERS)
    async with control(arguments.host) as stub:
        services = await fetch(stub, OBJECT_KIND_SERVICE, filters)
        tasks = await fetch(stub, OBJECT_KIND_TASK)
    rows = service_rows(
        [item for item in services if isinstance(item, Service)], [item for item in tasks if isinstance(item, Task)]
    )
    print_listing(SERVICES, rows, arguments)
    return EXIT_OK


def _configure_ps(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="SERVICE", nargs="+")
    parser.add_argument("--no-resolve", action="store_true", help="show node IDs instead of names")
    add_list_options(parser, no_trunc=True, filters=True)


async def _run_ps(arguments: argparse.Namespace) -> int:

    filters = parse_filters(arguments.filter, TASK_FILTERS)
    found: list[Service] = []
    tasks: list[Task] = []
    async with control(arguments.host) as stub:

        async def handle(reference: str) -> None:
            service = await get(stub, OBJECT_KIND_SERVICE, reference)
            assert isinstance(service, Service)
            found.append(service)

        status = await for_each(arguments.references, handle)
        identifiers = {service.id for service in found}
        if found:
            values = [*identifiers, *(service.spec.annotations.name for service in found)]
            listed = await fetch(stub, OBJECT_KIND_TASK, [*filters, Filter(key="service", values=values)])
            tasks = [task for task in listed if isinstance(task, Task) and task.service_id in identifiers]
        nodes = await nodes_by_id(stub)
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
    parse_timeout_s(arguments.timeout)  # fails before anything changes
    started = time.monotonic()
    async with control(arguments.host) as stub:
        request = ScaleServicesRequest(
            scales=[ServiceScale(service=name, replicas=count) for name, count in scales.items()]
        )
        with calling(f"scale {', '.join(scales)}"):
            response = await stub.ScaleServices(request, timeout=CALL_TIMEOUT_S)
        for service in response.services:
            print(f"{service.spec.annotations.name} scaled to {desired_tasks(service)}")
        sys.stdout.flush()
        return await wait_for_services(stub, list(response.services), arguments, started)


def add_wait_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options that `wait_for_services` reads."""
    parser.add_argument("-d", "--detach", action="store_true", help="do not wait for the services to converge")
    parser.add_argument("--timeout", default="", metavar="DURATION", help="how long to wait")
    parser.add_argument("-q", "--quiet", action="store_true", help="do not show progress")


async def wait_for_services(
    stub: ControlAsyncStub,
    services: list[Service],
    arguments: argparse.Namespace,
    started: float,
    *,
    rolling_back: bool = False,
) -> int:
    """Waits for convergence unless detached, and returns a deploy's exit status. `started` is in monotonic seconds."""
    if arguments.detach:
        return EXIT_OK

    names = frozenset(service.spec.annotations.name for service in services)
    filters = [Filter(key="service", values=[*(service.id for service in services), *names])]
    timeout_s = parse_timeout_s(arguments.timeout)
    progress = make_progress("quiet" if arguments.quiet else "auto", "", sys.stderr)
    outcome = await wait_converged(
        stub, ", ".join(sorted(names)), filters, names=names, progress=progress, timeout_s=timeout_s, started=started
    )
    if outcome.detached:
        note("\nno longer waiting; the change continues: follow it with `orch service ls`")
        return EXIT_OK
    if outcome.warning:
        note(outcome.warning)
    is_rolled_back = {item.verdict for item in outcome.services} <= {
        ServiceConvergence.CONVERGED,
        ServiceConvergence.ROLLED_BACK,
    }
    if rolling_back and outcome.services and is_rolled_back:
        return EXIT_OK
    if outcome.status != EXIT_OK:
        bad = [item for item in outcome.services if item.verdict is not ServiceConvergence.CONVERGED]
        for item in bad:
            if item.failing_task:
                await print_last_lines(stub, item.failing_task, item.name)
        reasons = "; ".join(f"{item.name}: {item.reason or item.verdict.value}" for item in bad)
        late = {EXIT_TIMEOUT: f"have not converged within {timeout_s:g} s", EXIT_UNPLACEABLE: "cannot be placed"}
        what = f"{', '.join(sorted(names))} {late.get(outcome.status, 'did not converge')}"
        note(format_error(what, reasons, f"`orch service ps {' '.join(sorted(names))} --no-trunc` shows every task"))
    return outcome.status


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
    parse_timeout_s(arguments.timeout)  # fails before anything changes
    started = time.monotonic()
    services = []
    async with control(arguments.host) as stub:
        for reference in arguments.references:
            request = UpdateRequest(kind=OBJECT_KIND_SERVICE, id=reference, rollback=rollback, restart=not rollback)
            with calling(f"{'roll back' if rollback else 'restart'} {reference}"):
                response = await stub.Update(request, timeout=CALL_TIMEOUT_S)
            services.append(response.object.service)
            verb = "is rolling back to its previous version" if rollback else "is restarting"
            print(f"{response.object.service.spec.annotations.name} {verb}", flush=True)
        return await wait_for_services(stub, services, arguments, started, rolling_back=rollback)


# ---- inspect, rm -------------------------------------------------------------------------------------


def _configure_references(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("references", metavar="SERVICE", nargs="+", help="name, ID or ID prefix")


def _configure_inspect(parser: argparse.ArgumentParser) -> None:
    _configure_references(parser)
    add_inspect_options(parser)


async def _run_rm(arguments: argparse.Namespace) -> int:

    return await remove(arguments, OBJECT_KIND_SERVICE)


LS: Final = CommandHandler(_configure_ls, _run_ls)
PS: Final = CommandHandler(_configure_ps, _run_ps)
INSPECT: Final = CommandHandler(_configure_inspect, run_inspect)
SCALE: Final = CommandHandler(_configure_scale, _run_scale)
ROLLBACK: Final = CommandHandler(_configure_change, _run_rollback)
RESTART: Final = CommandHandler(_configure_change, _run_restart)
RM: Final = CommandHandler(_configure_references, _run_rm)

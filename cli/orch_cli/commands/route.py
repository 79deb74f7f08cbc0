"""``orch route``: the routes of all services, and the root of the local CA."""

from __future__ import annotations

import argparse
from functools import partial
from typing import Final

import orch
from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.options.values import parse_filters
from orch_cli.output.listing import Listing, add_list_options, print_listing, truncate
from orch_cli.output.services import replicas_text
from orch_cli.output.units import format_time
from orch_model.status.problem import duration
from orch_proto.control_pb2 import TaskCounts
from orch_support.clock import now_unix_ms

_ROUTES: Final = Listing(
    columns=(
        ("Route", "ROUTE"),
        ("Service", "SERVICE"),
        ("Target", "TARGET"),
        ("Tasks", "TASKS"),
        ("Issuer", "ISSUER"),
        ("Expires", "EXPIRES"),
        ("Error", "LAST ERROR"),
    ),
    quiet="Route",
    extra=(("URL", "URL"), ("ExpiresAt", "EXPIRES AT"), ("NextAttemptAt", "NEXT ATTEMPT AT")),
)
_ERROR_LENGTH: Final = 60
_DAY_MS: Final = 86_400_000


async def _run_ls(arguments: argparse.Namespace) -> int:
    filters = parse_filters(arguments.filter, ("host", "service", "stack", "label"))
    hosts = {host.lower() for each in filters if each.key == "host" for host in each.values}
    async with connect(arguments) as cluster:
        of_services = [each for each in filters if each.key != "host"]
        routes, counts = await cluster.routes.list(*of_services), await cluster.services.task_counts(*of_services)
    rows = [
        _row(each, counts[each.service.id], now_unix_ms()) for each in routes if not hosts or each.route.host in hosts
    ]
    if arguments.format == "table" and not arguments.no_trunc:
        rows = [row | {"Error": truncate(row["Error"], _ERROR_LENGTH)} for row in rows]
    print_listing(_ROUTES, rows, arguments)
    return EXIT_OK


def _row(route: orch.ServiceRoute, counts: TaskCounts, now_ms: int) -> dict[str, str]:
    certificate = route.certificate
    return {
        "Route": route.name,
        "URL": route.url,
        "Service": route.service.spec.annotations.name,
        "Target": route.target,
        "Tasks": "" if route.route.redirect else replicas_text(route.service, counts),
        "Issuer": route.issuer,
        "Expires": _expiry(certificate.not_after_unix_ms - now_ms) if certificate.not_after_unix_ms else "",
        "ExpiresAt": format_time(certificate.not_after_unix_ms),
        "NextAttemptAt": format_time(certificate.next_attempt_unix_ms),
        "Error": certificate.error,
    }


def _expiry(left_ms: int) -> str:
    if (days := left_ms // _DAY_MS) > 1:
        return f"in {days} days"
    return f"in {duration(left_ms)}" if left_ms > 0 else "expired"


async def _run_ca(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        print((await cluster.routes.local_ca()).strip())
    return EXIT_OK


def _configure_ca(parser: argparse.ArgumentParser) -> None:
    parser.epilog = "Example: orch route ca > root.crt && curl --cacert root.crt https://shop.localhost"


LS: Final = CommandHandler(partial(add_list_options, no_trunc=True, filters=True), _run_ls)
CA: Final = CommandHandler(_configure_ca, _run_ca)

"""``orch route``: lists the HTTPS routes of all services, and prints the local CA's root certificate."""

import argparse
from functools import partial
from typing import Final, NamedTuple

import orch
from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.options.filters import read_filters, take_for_manager
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing, truncated_to
from orch_cli.output.services import replicas_text
from orch_cli.output.units import format_time
from orch_docker.filters import filter_keys
from orch_model.status.problem import duration
from orch_model.status.request_problems import describe_failure
from orch_proto.control_pb2 import TaskCounts
from orch_support.clock import now_unix_ms


class _CountedRoute(NamedTuple):
    route: orch.ServiceRoute
    counts: TaskCounts

    def tasks(self) -> str:
        return "" if self.route.route.redirect else replicas_text(self.route.service, self.counts)

    def options(self) -> str:
        return ",".join(f"{key}={value}" for key, values in self.route.options.items() for value in values)

    def error(self) -> str:
        failure = self.route.failure
        certificate = self.route.certificate
        errors = (describe_failure(failure) if failure else "", certificate.error or certificate.delay)
        return "; ".join(filter(None, errors))


_ROUTES: Final = Listing[_CountedRoute](
    columns=(
        Column("Route", "ROUTE", lambda each: each.route.name),
        Column("Service", "SERVICE", lambda each: each.route.service.spec.annotations.name),
        Column("Target", "TARGET", lambda each: each.route.summary),
        Column("Tasks", "TASKS", _CountedRoute.tasks),
        Column("Issuer", "ISSUER", lambda each: each.route.issuer),
        Column("Expires", "EXPIRES", lambda each: _expiry(each.route.certificate.not_after_unix_ms)),
        Column("Error", "LAST ERROR", _CountedRoute.error, shorten=truncated_to(60)),
    ),
    quiet="Route",
    extra=(
        Column("Options", "OPTIONS", _CountedRoute.options),
        Column("URL", "URL", lambda each: each.route.url),
        Column("ExpiresAt", "EXPIRES AT", lambda each: format_time(each.route.certificate.not_after_unix_ms)),
        Column(
            "NextAttemptAt", "NEXT ATTEMPT AT", lambda each: format_time(each.route.certificate.next_attempt_unix_ms)
        ),
    ),
)


_DAY_MS: Final = 86_400_000


async def _run_ls(arguments: argparse.Namespace) -> int:
    filters = read_filters(arguments)
    hosts = {host.lower() for host in filters.values("host")}
    of_services = take_for_manager(filters, "service", "stack")
    async with connect(arguments) as cluster:
        routes = await cluster.routes.list(*of_services)
        routes = [each for each in routes if filters.has_labels(each.service.spec.annotations.labels)]
        counts = await cluster.services.task_counts(*of_services)
    listed = (_CountedRoute(each, counts[each.service.id]) for each in routes if not hosts or each.route.host in hosts)
    rows = _ROUTES.rows(listed, no_trunc=arguments.no_trunc or arguments.format != "table")
    print_listing(_ROUTES, rows, arguments)
    return EXIT_OK


def _expiry(not_after_unix_ms: int) -> str:
    if not not_after_unix_ms:
        return ""
    left_ms = not_after_unix_ms - now_unix_ms()
    days = left_ms // _DAY_MS
    if days > 1:
        return f"in {days} days"
    return f"in {duration(left_ms)}" if left_ms > 0 else "expired"


async def _run_ca(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        print((await cluster.routes.local_ca()).strip())
    return EXIT_OK


def _configure_ca(parser: argparse.ArgumentParser) -> None:
    parser.epilog = "Example: orch route ca > root.crt && curl --cacert root.crt https://shop.localhost"


LS: Final = CommandHandler(
    partial(
        add_list_options,
        quiet="hosts and paths",
        no_trunc=True,
        filters=filter_keys("host", "label", "service", "stack"),
    ),
    _run_ls,
)
CA: Final = CommandHandler(_configure_ca, _run_ca)

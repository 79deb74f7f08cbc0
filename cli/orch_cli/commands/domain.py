"""``orch domain``: the DNS zones in which the cluster answers the CA's challenges."""

from __future__ import annotations

import argparse
from collections.abc import Coroutine
from typing import Any, Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.options.credential_files import read_variables
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing
from orch_cli.output.units import format_ago
from orch_model.ingress.parsing import parse_host
from orch_model.ingress.syntax import CHALLENGE_PREFIX
from orch_proto.control_pb2 import DnsZoneSummary

_ZONES: Final = Listing[DnsZoneSummary](
    columns=(
        Column("Zone", "ZONE", lambda zone: zone.name),
        Column("Provider", "PROVIDER", lambda zone: zone.provider),
        Column("Resolvers", "RESOLVERS", lambda zone: ",".join(zone.resolvers)),
        Column("Hosts", "HOSTS", lambda zone: str(zone.hosts)),
        Column("UpdatedAt", "UPDATED", lambda zone: format_ago(zone.updated_at_unix_ms)),
    ),
    quiet="Zone",
)


def _zone(text: str) -> str:
    prefix = CHALLENGE_PREFIX if text.startswith(CHALLENGE_PREFIX) else ""
    try:
        return prefix + parse_host(text.removeprefix(prefix))
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def _configure_dns(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("zone", metavar="ZONE", type=_zone, help="a domain, which includes all names below it")
    parser.add_argument(
        "--provider",
        required=True,
        help="a provider of dns-lexicon, such as cloudflare, hetzner or ddns (RFC 2136); "
        "or cname, if CNAMEs lead the challenges into another zone",
    )
    parser.add_argument(
        "--env-file",
        default="",
        metavar="FILE",
        help="the provider's options, such as AUTH_TOKEN='...'; - reads standard input; omit it to see their names",
    )
    parser.add_argument(
        "--resolver",
        action="append",
        default=[],
        metavar="ADDRESS",
        help="a resolver that sees the zone as the CA does, if the managers see a private copy (repeatable)",
    )
    parser.epilog = "The providers: https://dns-lexicon.github.io/dns-lexicon/configuration_reference.html"


def _run_dns(arguments: argparse.Namespace) -> Coroutine[Any, Any, int]:
    # Ctrl-C cannot interrupt a read once the event loop runs.
    return _set_zone(arguments, read_variables(arguments.env_file))


async def _set_zone(arguments: argparse.Namespace, options: dict[str, str]) -> int:
    async with connect(arguments) as cluster:
        await cluster.routes.set_dns_zone(arguments.zone, arguments.provider, options, resolvers=arguments.resolver)
    print(f"Names in {arguments.zone} are now validated through DNS.")
    return EXIT_OK


async def _run_ls(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        print_listing(_ZONES, _ZONES.rows(await cluster.routes.dns_zones()), arguments)
    return EXIT_OK


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("zone", metavar="ZONE", type=_zone, help="the zone's name")
    parser.add_argument("-f", "--force", action="store_true", help="remove it even if routes use it")


async def _run_rm(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        await cluster.routes.remove_dns_zone(arguments.zone, force=arguments.force)
    print(arguments.zone)
    return EXIT_OK


DNS: Final = CommandHandler(_configure_dns, _run_dns)
LS: Final = CommandHandler(add_list_options, _run_ls)
RM: Final = CommandHandler(_configure_rm, _run_rm)

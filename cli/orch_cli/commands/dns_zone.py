"""``orch dns-zone``: manages the DNS zones in which the cluster answers ACME DNS-01 challenges."""

import argparse
import shlex
from collections.abc import Coroutine
from functools import partial
from typing import Any, Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, CliError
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


def _configure_settings(parser: argparse.ArgumentParser, *, is_new: bool) -> None:
    parser.add_argument(
        "zone", metavar="ZONE", type=_zone, help="domain name of the zone, which includes all its subdomains"
    )
    parser.add_argument(
        "--provider",
        required=is_new,
        help="a provider of dns-lexicon, such as cloudflare, hetzner or ddns (RFC 2136); "
        "or cname, if CNAMEs delegate the challenges to another zone",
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
    parser.epilog = (
        "Providers and their options: https://dns-lexicon.github.io/dns-lexicon/configuration_reference.html"
    )
    if not is_new:
        parser.epilog += (
            ". The credentials are always replaced. The provider and the resolvers stay unless you give them; "
            '--resolver "" removes all resolvers.'
        )


def _run_save(arguments: argparse.Namespace, *, is_new: bool) -> Coroutine[Any, Any, int]:
    # Read the credentials before the event loop starts, because after that Ctrl-C cannot interrupt a blocking read.
    return _save(arguments, read_variables(arguments.env_file), is_new=is_new)


async def _save(arguments: argparse.Namespace, options: dict[str, str], *, is_new: bool) -> int:
    name, provider, resolvers = arguments.zone, arguments.provider, arguments.resolver
    async with connect(arguments) as cluster:
        existing = next((zone for zone in await cluster.routes.dns_zones() if zone.name == name), None)
        if is_new and existing is not None:
            advice = f"change it with: orch dns-zone update {name}"
            raise CliError(f"cannot create the DNS zone {name}", "it already exists", advice)
        if not is_new and existing is None:
            advice = f"create it with: orch dns-zone create {shlex.quote(name)} --provider PROVIDER"
            raise CliError(f"cannot update the DNS zone {name}", "there is no such zone", advice)
        if existing is not None:
            provider, resolvers = provider or existing.provider, resolvers or existing.resolvers
        await cluster.routes.set_dns_zone(name, provider, options, resolvers=[each for each in resolvers if each])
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


CREATE: Final = CommandHandler(partial(_configure_settings, is_new=True), partial(_run_save, is_new=True))
UPDATE: Final = CommandHandler(partial(_configure_settings, is_new=False), partial(_run_save, is_new=False))
LS: Final = CommandHandler(partial(add_list_options, quiet="zone names"), _run_ls)
RM: Final = CommandHandler(_configure_rm, _run_rm)

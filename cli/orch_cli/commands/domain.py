"""``orch domain``: the hosts that users with a stack prefix may route."""

from __future__ import annotations

import argparse
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, UsageError, warn
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import Listing, add_list_options, print_listing
from orch_model.access.stack_prefix import prefix_covers
from orch_model.ingress.parsing import parse_host
from orch_model.ingress.rules import domain_covers, is_domain_granted
from orch_model.labels import NAMESPACE_LABEL

_GRANTS: Final = Listing(columns=(("Domain", "DOMAIN"), ("Prefix", "PREFIX")), quiet="Domain")


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("domain", metavar="DOMAIN", help="a host, or '*.example.com' for all names below example.com")
    parser.add_argument("prefix", metavar="PREFIX", help="stack prefix, as in orch cluster user add --stack-prefix")


async def _change(arguments: argparse.Namespace, *, is_grant: bool) -> int:
    """Grants or revokes a domain, and names the routes that go on although the change is meant to rule them out."""
    try:
        domain = parse_host(arguments.domain)
    except ValueError as error:
        raise UsageError(f"{arguments.domain!r} is not a valid domain", str(error)) from error
    async with connect(arguments) as cluster:
        change = cluster.cluster.grant_domain if is_grant else cluster.cluster.revoke_domain
        grants = (await change(domain, arguments.prefix)).value.spec.domain_grants
        services = await cluster.services.list()
    for spec in (service.spec for service in services if not service.pending_delete):
        owner = spec.annotations.labels.get(NAMESPACE_LABEL, spec.annotations.name)
        for host in sorted({route.host for route in spec.endpoint.routes if domain_covers(domain, route.host)}):
            if prefix_covers(arguments.prefix, owner) != is_grant and not is_domain_granted(grants, owner, host):
                name = spec.annotations.name
                warn(f"service {name} keeps {host} until you run: orch service update --route-rm '{host}' {name}")
    print(domain)
    return EXIT_OK


async def _run_ls(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        grants = (await cluster.cluster.info()).cluster.spec.domain_grants
    rows = [{"Domain": item.domain, "Prefix": item.prefix} for item in grants]
    print_listing(_GRANTS, sorted(rows, key=lambda row: (row["Prefix"], row["Domain"])), arguments)
    return EXIT_OK


GRANT: Final = CommandHandler(_configure, lambda arguments: _change(arguments, is_grant=True))
REVOKE: Final = CommandHandler(_configure, lambda arguments: _change(arguments, is_grant=False))
LS: Final = CommandHandler(add_list_options, _run_ls)

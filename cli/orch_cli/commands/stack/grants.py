"""``orch stack grant`` and ``orch stack revoke``: the privileges that a stack's deployers may use."""

from __future__ import annotations

import argparse
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, CliError, warn
from orch_cli.handler import CommandHandler
from orch_cli.options.nodes import warn_about_refused_services
from orch_cli.output.listing import table_lines
from orch_model.access.grants import amounts_to_root, grants_of, risk_of
from orch_model.access.node_policy import DEFAULT_RULES
from orch_model.access.privileges import normalize


def _configure_grant(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("stack", metavar="STACK", nargs="?", help="need not exist yet; omit it to list the grants")
    parser.add_argument(
        "privileges",
        metavar="PRIVILEGE",
        nargs="*",
        help="such as bind:/PATH or host-network (default: those that the stack's services have been granted)",
    )


async def _run_grant(arguments: argparse.Namespace) -> int:
    name = arguments.stack
    async with connect(arguments) as cluster:
        rules = (await cluster.cluster.get()).spec.policy
        if not name:
            rows = [
                (entry.stack, privilege, "yes" if amounts_to_root(normalize(privilege)) else "no")
                for entry in rules.stack_grants
                for privilege in entry.privileges
            ]
            print("\n".join(table_lines(("STACK", "PRIVILEGE", "ROOT ON THE NODE"), rows)))
            return EXIT_OK
        what = f"cannot grant privileges to stack {name}"
        if rules.strict:
            advice = "use orch cluster update with --allow, or with --no-strict-policy"
            raise CliError(what, "the policy is strict, so grants have no effect", advice)
        privileges = set(map(normalize, arguments.privileges))
        if not privileges:
            services = await cluster.services.list(stack=name)
            grants = (item for service in services for item in grants_of(service.spec.task))
            privileges = {privilege for privilege in grants if not DEFAULT_RULES.verdict(privilege)}
        if not privileges:
            raise CliError(what, "none of its services has a grant", f"name them: orch stack grant {name} PRIVILEGE...")
        await cluster.stacks.grant(name, privileges)
    print(f"Granted to stack {name}: {', '.join(sorted(privileges))}", flush=True)
    warn(
        f"whoever may deploy stack {name} can now {risk_of(sorted(privileges))}; undo it with orch stack revoke {name}"
    )
    return EXIT_OK


def _configure_revoke(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("stack", metavar="STACK")
    parser.add_argument("privileges", metavar="PRIVILEGE", nargs="*", help="default: all")


async def _run_revoke(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        await cluster.stacks.revoke(arguments.stack, arguments.privileges)
        await warn_about_refused_services(cluster)
    print(f"Revoked from stack {arguments.stack}: {', '.join(arguments.privileges) or 'all privileges'}")
    return EXIT_OK


GRANT: Final = CommandHandler(_configure_grant, _run_grant)
REVOKE: Final = CommandHandler(_configure_revoke, _run_revoke)

"""``orch cluster user``: adds, lists and removes the users who connect with a certificate."""

from __future__ import annotations

import argparse
import re
from dataclasses import replace
from typing import Final

from orch import Context, UserRole
from orch_cli.connection import connect, for_each
from orch_cli.errors import EXIT_OK, CliError, UsageError, note, warn
from orch_cli.handler import CommandHandler
from orch_cli.output.contexts import check_destination, write_context
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing
from orch_cli.output.units import format_time
from orch_model.nodes import manager_addresses
from orch_proto.objects_pb2 import User
from orch_rpc.addresses import parse_address
from orch_rpc.certificates import new_key, new_request
from orch_support.units import parse_duration_ms

_USERS: Final = Listing[User](
    columns=(
        Column("Name", "NAME", lambda user: user.name),
        Column("Role", "ROLE", lambda user: user.role),
        Column("Team", "TEAM", lambda user: user.team),
        Column("Certificates", "CERTIFICATES", lambda user: str(len(user.certificates))),
        Column(
            "Expires", "EXPIRES", lambda user: format_time(max(each.not_after_unix_ms for each in user.certificates))
        ),
        Column("AddedBy", "ADDED BY", lambda user: user.added_by),
    ),
    quiet="Name",
)


def _configure_add(parser: argparse.ArgumentParser) -> None:
    parser.epilog = "Earlier certificates of the same name stay valid, unless the role or the team differs."
    parser.add_argument("name", metavar="NAME", help="user name, as recorded in the audit log")
    parser.add_argument(
        "--role", choices=("admin", "deploy", "read"), default="deploy", help="role of the user (default: deploy)"
    )
    parser.add_argument("--team", default="", metavar="TEAM", help="the user's team; required for the role deploy")
    parser.add_argument("--lifetime", default="30d", metavar="DURATION", help="validity period (default: 30d)")
    parser.add_argument(
        "--endpoint",
        action="append",
        default=[],
        metavar="HOST[:PORT]",
        help="manager address (repeatable)",
    )
    parser.add_argument(
        "-o", "--output", default="", metavar="FILE", help="output file, or - for stdout (default: NAME.orch-context)"
    )


async def _run_add(arguments: argparse.Namespace) -> int:
    try:
        lifetime_ms = parse_duration_ms(arguments.lifetime)
    except ValueError as error:
        raise UsageError(f"invalid lifetime {arguments.lifetime!r}", str(error), "use 30d or 12h") from error
    name = re.sub(r"[^\w.-]", "-", arguments.name, flags=re.ASCII)
    unsigned = Context(name, ())  # refuses an unusable name before anything changes
    path = arguments.output or f"{name}.orch-context"
    key = new_key()
    check_destination(path)
    async with connect(arguments) as cluster:
        named = arguments.endpoint or manager_addresses(await cluster.nodes.list())
        endpoints = tuple(str(parse_address(each)) for each in named)
        if not endpoints:
            raise CliError(
                "cannot create the context", "no manager advertises an address", "specify one with --endpoint HOST"
            )
        # This comes last because it may revoke earlier certificates.
        issued = await cluster.cluster.issue_user_certificate(
            new_request(key),
            arguments.name,
            UserRole(arguments.role),
            team=arguments.team,
            lifetime_ms=lifetime_ms,
        )
    context = replace(
        unsigned,
        endpoints=endpoints,
        certificate=issued.certificate_pem.decode(),
        key=key.decode(),
        roots=issued.root_pem.decode(),
        description=f"{arguments.name} ({arguments.role})",
        expires_at_unix_ms=issued.not_after_unix_ms,
    )
    warn(*issued.warnings)
    write_context(context, path)
    note(f"valid until {format_time(issued.not_after_unix_ms)}; to use it, run: orch context import NAME {path}")
    return EXIT_OK


async def _run_ls(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        users = await cluster.cluster.users()
    print_listing(_USERS, _USERS.rows(users), arguments)
    return EXIT_OK


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("names", nargs="+", metavar="USER")


async def _run_rm(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:

        async def remove(name: str) -> None:
            warnings = await cluster.cluster.remove_user(name)
            print(name, flush=True)
            warn(*warnings)

        return await for_each(arguments.names, remove)


ADD: Final = CommandHandler(_configure_add, _run_add)
LS: Final = CommandHandler(add_list_options, _run_ls)
RM: Final = CommandHandler(_configure_rm, _run_rm)

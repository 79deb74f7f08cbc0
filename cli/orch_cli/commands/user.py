"""``orch user``: creates, renews, lists and removes the users who connect with a certificate."""

import argparse
import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from orch import Context, UserRole
from orch_cli.connection import connect, for_each
from orch_cli.errors import EXIT_OK, CliError, UsageError, note, warn
from orch_cli.handler import CommandHandler
from orch_cli.output.contexts import check_destination, write_context
from orch_cli.output.listing import Column, Listing, add_list_options, print_listing
from orch_cli.output.units import format_time
from orch_model.access.teams import stated_name
from orch_model.network.private_addresses import is_private_address
from orch_model.nodes import manager_addresses
from orch_model.status.user_problems import last_certificate
from orch_proto.objects_pb2 import User
from orch_rpc.addresses import parse_address
from orch_rpc.certificates import new_key, new_request
from orch_support.clock import now_unix_ms
from orch_support.units import parse_duration_ms

_DEFAULT_ROLE: Final = "deploy"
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


def _configure_certificate(parser: argparse.ArgumentParser, *, is_new: bool) -> None:
    if not is_new:
        parser.epilog = "The user's earlier certificates stay valid, unless you change the role or the team."
    default_role = _DEFAULT_ROLE if is_new else "unchanged"
    parser.add_argument("name", metavar="NAME", help="user name, as recorded in the audit log")
    parser.add_argument(
        "--role", choices=("admin", "deploy", "read"), help=f"role of the user (default: {default_role})"
    )
    parser.add_argument("--team", default="", metavar="TEAM", help="the user's team; required for the role deploy")
    parser.add_argument(
        "--lifetime", default="30d", metavar="DURATION", help="how long the certificate is valid (default: 30d)"
    )
    parser.add_argument(
        "--endpoint",
        action="append",
        default=[],
        metavar="HOST[:PORT]",
        help="manager address to put in the context file (repeatable; default: those of all managers)",
    )
    parser.add_argument(
        "-o", "--output", default="", metavar="FILE", help="output file, or - for stdout (default: NAME.orch-context)"
    )


def _role_and_team(users: Sequence[User], arguments: argparse.Namespace, *, is_new: bool) -> tuple[str, str]:
    """Returns the (role, team) for a user's new certificate, from the options and the existing user.

    Raises:
        CliError: the user to create already exists, or the user to renew does not exist.
    """
    name = arguments.name
    user = next((each for each in users if each.name == name), None)
    if is_new:
        if user is not None and last_certificate(user).not_after_unix_ms > now_unix_ms():
            advice = f"for another certificate, role or team, run: orch user renew {name}"
            raise CliError(f"cannot create user {name}", "the user already exists", advice)
        return arguments.role or _DEFAULT_ROLE, arguments.team
    if user is None:
        advice = f"create the user with: orch user create {shlex.quote(name)}"
        raise CliError(f"cannot renew user {name}", "no user with this name has a valid certificate", advice)
    role = arguments.role or user.role
    if arguments.team:
        return role, arguments.team
    return role, stated_name(user.team) if role == user.role else ""


async def _run_issue(arguments: argparse.Namespace, *, is_new: bool) -> int:
    try:
        lifetime_ms = parse_duration_ms(arguments.lifetime)
    except ValueError as error:
        raise UsageError(f"invalid lifetime {arguments.lifetime!r}", str(error), "use 30d or 12h") from error
    name = re.sub(r"[^\w.-]", "-", arguments.name, flags=re.ASCII)
    unsigned = Context(name, ())  # Create the context now, so that an invalid name is refused before anything changes.
    path = arguments.output or f"{name}.orch-context"
    key = new_key()
    async with connect(arguments) as cluster:
        role, team = _role_and_team(await cluster.cluster.users(), arguments, is_new=is_new)
        check_destination(path)
        named = arguments.endpoint or manager_addresses(await cluster.nodes.list())
        endpoints = tuple(str(parse_address(each)) for each in named)
        if not endpoints:
            raise CliError(
                "cannot create the context", "no manager advertises an address", "specify one with --endpoint HOST"
            )
        # Issue the certificate after all checks, because that may revoke the user's earlier certificates.
        issued = await cluster.cluster.issue_user_certificate(
            new_request(key),
            arguments.name,
            UserRole(role),
            team=team,
            lifetime_ms=lifetime_ms,
        )
    context = replace(
        unsigned,
        endpoints=endpoints,
        certificate=issued.certificate_pem.decode(),
        key=key.decode(),
        roots=issued.root_pem.decode(),
        description=f"{arguments.name} ({role})",
        expires_at_unix_ms=issued.not_after_unix_ms,
    )
    warn(*issued.warnings)
    write_context(context, path)
    command = f"orch context import NAME {shlex.quote(str(path))}"
    note(f"valid until {format_time(issued.not_after_unix_ms)}; to use it, run: {command}")
    if not arguments.endpoint and all(is_private_address(parse_address(each).host) for each in endpoints):
        note("the context has only private addresses; for use from outside, renew it with --endpoint PUBLIC_ADDRESS")
    return EXIT_OK


async def _run_ls(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        users = await cluster.cluster.users()
    print_listing(_USERS, _USERS.rows(users), arguments)
    return EXIT_OK


def _configure_rm(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("names", nargs="+", metavar="USER", help="name of a user")


async def _run_rm(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:

        async def remove(name: str) -> None:
            warnings = await cluster.cluster.remove_user(name)
            print(name, flush=True)
            warn(*warnings)

        return await for_each(arguments.names, remove)


CREATE: Final = CommandHandler(partial(_configure_certificate, is_new=True), partial(_run_issue, is_new=True))
RENEW: Final = CommandHandler(partial(_configure_certificate, is_new=False), partial(_run_issue, is_new=False))
LS: Final = CommandHandler(partial(add_list_options, quiet="names"), _run_ls)
RM: Final = CommandHandler(_configure_rm, _run_rm)

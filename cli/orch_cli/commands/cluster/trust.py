"""``orch cluster token|ca|user``: join tokens, the root CA and user certificates."""

from __future__ import annotations

import argparse
import sys
from typing import Final

from orch import Context, UserRole
from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, CliError, UsageError, note
from orch_cli.handler import CommandHandler
from orch_cli.output.contexts import write_context
from orch_cli.output.units import format_time
from orch_proto.ca_pb2 import (
    ROOT_PHASE_DROPPING,
    ROOT_PHASE_RENEWING,
    RootStatusResponse,
)
from orch_rpc.addresses import parse_address
from orch_rpc.certificates import new_key, new_request
from orch_support.units import parse_duration_ms

# ---- token ---------------------------------------------------------------------------------------


def _configure_token(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("role", choices=("worker", "manager"), metavar="worker|manager")
    parser.add_argument("--rotate", action="store_true", help="replace the token and invalidate the old one")
    parser.add_argument("-q", "--quiet", action="store_true", help="print only the token")


async def _run_token(arguments: argparse.Namespace) -> int:
    worker = arguments.role == "worker"
    async with connect(arguments) as cluster:
        response = await cluster.cluster.join_tokens(
            rotate_worker=arguments.rotate and worker, rotate_manager=arguments.rotate and not worker
        )
    token = response.worker if worker else response.manager
    if arguments.quiet:
        print(token)
        return EXIT_OK
    if arguments.rotate:
        print(f"The old {arguments.role} token is no longer valid. Nodes that have joined are not affected.\n")
    address = response.manager_addresses[0] if response.manager_addresses else "HOST:2377"
    print(f"To add a {arguments.role}, run this command on it:\n\n    orch cluster join --token {token} {address}\n")
    return EXIT_OK


# ---- ca ------------------------------------------------------------------------------------------


def _configure_ca(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rotate", action="store_true", help="rotate the root CA without downtime")
    parser.add_argument("-d", "--detach", action="store_true", help="do not wait for the rotation to finish")
    parser.add_argument("-q", "--quiet", action="store_true", help="do not show progress")
    parser.add_argument("--status", action="store_true", help="show the rotation status instead of the certificate")


async def _run_ca(arguments: argparse.Namespace) -> int:
    previous = ""

    def show_progress(status: RootStatusResponse) -> None:
        nonlocal previous
        line = "; ".join(_describe(status)[-2:])
        if line != previous and not arguments.quiet:
            note(line)
        previous = line

    async with connect(arguments) as cluster:
        if arguments.rotate:
            status = await cluster.cluster.rotate_root_ca(wait=not arguments.detach, on_progress=show_progress)
        else:
            status = await cluster.cluster.root_ca()
    if arguments.rotate and not arguments.detach and not arguments.quiet:
        note("root CA rotated; the join tokens have changed, and users need new certificates (orch cluster user add)")
    if arguments.status or arguments.detach:
        print("\n".join(_describe(status)))
    else:
        sys.stdout.write(status.roots_pem.decode())
    return EXIT_OK


def _describe(status: RootStatusResponse) -> list[str]:
    done = f"{status.nodes_done} of {status.nodes} nodes"
    phases = {
        ROOT_PHASE_RENEWING: f"rotation 1/2: {done} have a certificate from the new root",
        ROOT_PHASE_DROPPING: f"rotation 2/2: {done} have dropped the old root",
    }
    lines = [f"root: {status.digest}, expires {format_time(status.not_after_unix_ms)}"]
    lines.append(phases.get(status.phase, "no rotation is in progress"))
    if status.phase in phases and status.nodes_waiting:
        waiting = ", ".join(status.nodes_waiting[:5]) + (" ..." if len(status.nodes_waiting) > 5 else "")
        lines.append(f"waiting for {waiting} (remove permanently lost nodes with orch node rm)")
    return lines


# ---- user ----------------------------------------------------------------------------------------


def _configure_user(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("action", choices=("add",), metavar="add", help="issue a user certificate")
    parser.add_argument("name", metavar="NAME", help="user name, as recorded in the audit log")
    parser.add_argument("--role", choices=("admin", "deploy", "read"), required=True, help="role of the user")
    parser.add_argument(
        "--stack-prefix",
        default="",
        metavar="PREFIX",
        help="deploy only: limit to the stacks PREFIX, PREFIX-* and PREFIX_*",
    )
    parser.add_argument(
        "--lifetime",
        default="30d",
        metavar="DURATION",
        help="validity period (default: 30d); the certificate cannot be revoked",
    )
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


async def _run_user(arguments: argparse.Namespace) -> int:
    try:
        lifetime_ms = parse_duration_ms(arguments.lifetime)
    except ValueError as error:
        raise UsageError(f"invalid lifetime {arguments.lifetime!r}", str(error), "use 30d or 12h") from error
    key = new_key()
    async with connect(arguments) as cluster:
        issued = await cluster.cluster.issue_user_certificate(
            new_request(key),
            arguments.name,
            UserRole(arguments.role),
            stack_prefix=arguments.stack_prefix,
            lifetime_ms=lifetime_ms,
        )
        named = arguments.endpoint or (await cluster.cluster.join_tokens()).manager_addresses
    if not named:
        raise CliError(
            "cannot create the context", "no manager advertises an address", "specify one with --endpoint HOST"
        )
    name = "".join(each if each.isalnum() or each in "_.-" else "-" for each in arguments.name)
    context = Context(
        name=name,
        endpoints=tuple(str(parse_address(each)) for each in named),
        certificate=issued.certificate_pem.decode(),
        key=key.decode(),
        roots=issued.root_pem.decode(),
        description=f"{arguments.name} ({arguments.role})",
        expires_at_unix_ms=issued.not_after_unix_ms,
    )
    path = arguments.output or f"{name}.orch-context"
    write_context(context, path)
    note(f"valid until {format_time(issued.not_after_unix_ms)}; to use it, run: orch context import NAME {path}")
    return EXIT_OK


TOKEN: Final = CommandHandler(_configure_token, _run_token)
CA: Final = CommandHandler(_configure_ca, _run_ca)
USER: Final = CommandHandler(_configure_user, _run_user)

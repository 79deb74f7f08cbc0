"""``orch cluster token|ca``: shows and rotates the join tokens and the cluster's root CA."""

import argparse
import shlex
import sys
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, note
from orch_cli.handler import CommandHandler
from orch_cli.output.units import format_time
from orch_proto.ca_pb2 import ROOT_PHASE_DROPPING, ROOT_PHASE_RENEWING, RootStatusResponse

_AFTER_ROTATION: Final = """\
Root CA {state}:
  - Take a new backup, because nodes do not trust the root CA in older ones: orch backup save FILE
  - All users need new certificates: orch user create
  - The join tokens are new: orch cluster token worker"""

# ---- token ---------------------------------------------------------------------------------------


def _configure_token(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "role",
        choices=("worker", "manager"),
        metavar="worker|manager",
        help="the role of the nodes that join with the token",
    )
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
    address = shlex.quote(response.manager_addresses[0]) if response.manager_addresses else "HOST:2377"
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
    if arguments.rotate:
        note(_AFTER_ROTATION.format(state="rotation started. When it has finished" if arguments.detach else "rotated"))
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
    if not status.digest:
        return ["the rotation has revoked your certificate, and finishes in the background"]
    lines = [f"root: {status.digest}, expires {format_time(status.not_after_unix_ms)}"]
    lines.append(phases.get(status.phase, "no rotation is in progress"))
    if status.phase in phases and status.nodes_waiting:
        waiting = ", ".join(status.nodes_waiting[:5]) + (" ..." if len(status.nodes_waiting) > 5 else "")
        lines.append(f"waiting for {waiting} (remove permanently lost nodes with orch node rm)")
    return lines


TOKEN: Final = CommandHandler(_configure_token, _run_token)
CA: Final = CommandHandler(_configure_ca, _run_ca)

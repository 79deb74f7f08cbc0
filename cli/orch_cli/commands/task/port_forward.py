"""``orch port-forward``: forwards TCP ports on this machine to the ports of a task."""

import argparse
import asyncio
import signal
from contextlib import AsyncExitStack
from ipaddress import ip_address
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, UsageError, note
from orch_cli.handler import CommandHandler
from orch_cli.terminal import handling_signals
from orch_model.services.port_checks import parse_port


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("target", metavar="SERVICE|TASK", help="service, task name (web.2), task ID or container")
    parser.add_argument(
        "ports",
        metavar="[LOCAL:]PORT",
        nargs="+",
        help="TCP port of the task; the LOCAL port defaults to the same number, and 0 picks a free one",
    )
    parser.add_argument(
        "--address",
        metavar="IP",
        type=ip_address,
        default="127.0.0.1",
        help="local address to listen on (default: 127.0.0.1)",
    )


def _parse(text: str) -> tuple[int, int]:
    local, colon, port = text.rpartition(":")
    wants_free_port = bool(colon) and local in ("", "0")
    try:
        local_port = 0 if wants_free_port else parse_port(local or port)
        return local_port, parse_port(port)
    except ValueError as error:
        advice = "write 5432 or 15432:5432, and use --address for the local address"
        raise UsageError(f"invalid port {text!r}", str(error), advice) from error


async def _run(arguments: argparse.Namespace) -> int:
    ports = [*map(_parse, arguments.ports)]
    address = arguments.address
    stop = asyncio.Event()
    host = f"[{address}]" if address.version == 6 else address
    async with connect(arguments) as cluster, AsyncExitStack() as stack:
        lines = []
        for local, port in ports:
            forward = cluster.tasks.forward_port(arguments.target, port, local_port=local, address=str(address))
            bound_port = await stack.enter_async_context(forward)
            lines.append(f"Forwarding {host}:{bound_port} to {arguments.target}:{port}")
        stack.enter_context(handling_signals(lambda _: stop.set(), signal.SIGINT, signal.SIGTERM))
        if not address.is_loopback:
            note(f"warning: everyone who reaches this machine at {address} can connect, without signing in")
        print("\n".join(lines), flush=True)
        note("Press Ctrl-C to stop.")
        await stop.wait()
    return EXIT_OK


PORT_FORWARD: Final = CommandHandler(_configure, _run)

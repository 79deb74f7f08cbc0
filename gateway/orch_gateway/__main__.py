"""The gateway process. orchd starts it and passes the listening sockets through standard input."""

import argparse
import asyncio
import resource
import socket
import sys
from pathlib import Path

import orch
from orch_gateway.server import GatewayServer
from orch_proto import defaults
from orch_rpc.abandoned_operations import free_abandoned_operations
from orch_rpc.wakeups import merge_wakeups
from orch_support import loggers


async def _serve(options: argparse.Namespace) -> None:
    merge_wakeups()
    free_abandoned_operations()
    with socket.socket(fileno=sys.stdin.fileno()) as channel:
        own_dir = options.own_dir or options.run_dir
        server = GatewayServer(options.run_dir, own_dir, options.tls_names, options.web_ui_url, options.web_ui_files)
        await server.run(channel, options.idle_ms / 1000)


def main() -> None:
    """Parses the command line, and runs the gateway until it exits."""
    parser = argparse.ArgumentParser(prog="orch_gateway", description=__doc__)
    parser.add_argument("--run-dir", type=Path, required=True)
    parser.add_argument("--own-dir", type=Path, help="where the gateway may write (default: the run directory)")
    parser.add_argument("--tls-names", nargs="*", default=[])
    # A running orchd of the previous release may start a newer gateway, so these two options keep their names.
    parser.add_argument("--page-url", dest="web_ui_url", default="")
    parser.add_argument("--page-files", dest="web_ui_files", type=Path, nargs="*", default=[])
    parser.add_argument("--log-level", default="info")
    parser.add_argument("--idle-ms", type=int, default=defaults.GATEWAY_IDLE_MS)
    options = parser.parse_args()
    loggers.configure(level=options.log_level)
    for name in orch.__all__:  # The client is imported lazily, which would otherwise happen on the event loop.
        getattr(orch, name)
    _, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))
    asyncio.run(_serve(options))


if __name__ == "__main__":
    main()

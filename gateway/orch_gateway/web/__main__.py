"""Serves the web UI for ``orch ui --local`` and for a playground. Standard input is the listening socket."""

import argparse
import asyncio
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from orch import Context, OrchError, connect, find_target
from orch_gateway.web.app import WebUiServer
from orch_gateway.web.origins import Origins
from orch_gateway.web.sessions import Sessions
from orch_support import loggers
from orch_support.cancellation import TaskGroup

_SIGN_OUT_S: Final = 3.0
_ACCEPT_RETRY_S: Final = 0.1


async def _accept(listening: socket.socket, server: WebUiServer) -> None:
    async with TaskGroup() as connections:
        while True:
            try:
                client, _ = await asyncio.get_running_loop().sock_accept(listening)
            except OSError:  # too many open files
                await asyncio.sleep(_ACCEPT_RETRY_S)
            else:
                connections.create_task(server.serve(client))
                await asyncio.sleep(0)  # sock_accept does not yield while clients are waiting


async def _serve(listening: socket.socket, options: argparse.Namespace) -> None:
    target = options.sockets or find_target(options.host)
    async with connect(target) as client:
        sessions = Sessions(client, has_certificate=isinstance(target, Context) and not target.ssh_url)
        server = WebUiServer(sessions, Origins())
        tokens = server.tokens = set()
        async with server.running():
            accepting = asyncio.create_task(_accept(listening, server))
            for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
                asyncio.get_running_loop().add_signal_handler(number, accepting.cancel)
            await asyncio.wait({accepting})
        # Sign out all sessions. Any local user may take over the port now, and open tabs would send their tokens to it.
        with suppress(OrchError, TimeoutError):
            async with asyncio.timeout(_SIGN_OUT_S):
                for token, status in zip(tokens, await sessions.web_ui.sessions(tokens, stale=True), strict=True):
                    if not status.reason:
                        await sessions.web_ui.sign_out(token, "127.0.0.1")


def main() -> None:
    """Serves the web UI on the listening socket in standard input, until a signal stops the process."""
    parser = argparse.ArgumentParser(prog="orch_gateway.web", description=__doc__)
    parser.add_argument("--host", default="")
    parser.add_argument("--sockets", type=Path, nargs="*")
    loggers.configure(level="error")
    with socket.socket(fileno=sys.stdin.fileno()) as listening:
        listening.settimeout(0)
        asyncio.run(_serve(listening, parser.parse_args()))


if __name__ == "__main__":
    main()

"""Forwards ports 80 and 443 of the host's loopback addresses to a playground, so that ``shop.localhost`` answers.

The process copies bytes to the first node that accepts the connection. It exits when the last route is gone.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final

import orch
from orch_playground import host_process, record
from orch_playground.layout import Layout
from orch_playground.tools import PYTHON_MODULE
from orch_proto.defaults import HTTP_PORT, HTTPS_PORT

_CONNECT_TIMEOUT_S: Final = 1
_CHECK_EVERY_S: Final = 2


def forward(layout: Layout) -> bool:
    """Starts the process unless it is running. Returns False if this user cannot have the ports."""
    with suppress(OSError), record.lock(layout), ExitStack() as stack:
        if not host_process.port(layout, "routes"):
            sockets = [
                stack.enter_context(socket.create_server((address, port), family=family))
                for family, address in _loopback_addresses()
                for port in (HTTPS_PORT, HTTP_PORT)
            ]
            command = [*PYTHON_MODULE, __name__, layout.name, *(str(each.fileno()) for each in sockets)]
            host_process.start(layout, "routes", command, sockets)
        return True
    return False


def _loopback_addresses() -> list[tuple[int, str]]:
    """Includes IPv6 if the host has it, because clients try that first."""
    with suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")]
    return [(socket.AF_INET, "127.0.0.1")]


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(65536):
        writer.write(data)
        await writer.drain()
    writer.write_eof()


async def _relay(addresses: list[str], reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with ExitStack() as stack, suppress(OSError):
        stack.callback(writer.close)
        for address in list(addresses):
            try:
                connecting = asyncio.open_connection(address, writer.get_extra_info("sockname")[1])
                from_node, to_node = await asyncio.wait_for(connecting, _CONNECT_TIMEOUT_S)
            except OSError:  # the next connection tries this node last
                addresses.remove(address)
                addresses.append(address)
            else:
                stack.callback(to_node.close)
                await asyncio.gather(_copy(reader, to_node), _copy(from_node, writer))
                return


async def _serve(layout: Layout, descriptors: list[str]) -> None:
    relay = partial(_relay, [str(node.address) for node in layout.nodes])
    for number in descriptors:
        await asyncio.start_server(relay, sock=socket.socket(fileno=int(number)))
    async with orch.connect([node.manager_socket for node in layout.nodes], on_notice=lambda _: None) as cluster:
        while layout.record.exists():
            await asyncio.sleep(_CHECK_EVERY_S)
            with suppress(orch.OrchError):  # routes are served without a manager too
                if not await cluster.routes.list():
                    return


if __name__ == "__main__":
    asyncio.run(_serve(record.load(sys.argv[1]).layout, sys.argv[2:]))

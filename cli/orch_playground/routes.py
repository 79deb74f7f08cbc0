"""Forwards ports 80 and 443 of the host's loopback addresses to a playground, so that ``shop.localhost`` answers.

``python -m orch_playground.routes RUN_ROOT`` runs as long as the playground, and holds the ports while any
node serves routes. It sees that from the nodes' files, so it needs neither a manager nor the client.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

from orch_support.playgrounds import FORWARDING_FILE

#: Lists the addresses of the nodes, in the playground's run directory.
ADDRESSES_FILE: Final = "addresses"
_PORTS: Final = (443, 80)
_CONNECT_TIMEOUT_S: Final = 1
#: Less than HAProxy takes to start.
_CHECK_EVERY_S: Final = 0.1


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
                async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                    from_node, to_node = await asyncio.open_connection(address, writer.get_extra_info("sockname")[1])
            except OSError:  # the next connection tries this node last
                addresses.remove(address)
                addresses.append(address)
            else:
                stack.callback(to_node.close)
                await asyncio.gather(_copy(reader, to_node), _copy(from_node, writer))
                return


def _has_routes(run_root: Path) -> bool:
    return any(run_root.glob("*/ingress"))


def _new_addresses(run_root: Path, known: list[str]) -> list[str]:
    return [each for each in (run_root / ADDRESSES_FILE).read_text(encoding="ascii").split() if each not in known]


async def _forward(run_root: Path) -> None:
    """Forwards until the last route has gone. Raises OSError if another process has a port."""
    addresses = _new_addresses(run_root, [])
    with ExitStack() as stack:
        for family, address in _loopback_addresses():
            for port in _PORTS:
                sock = stack.enter_context(socket.create_server((address, port), family=family))
                server = await asyncio.start_server(partial(_relay, addresses), sock=sock)
                stack.callback(server.close)
        (run_root / FORWARDING_FILE).touch()
        stack.callback((run_root / FORWARDING_FILE).unlink)
        while _has_routes(run_root):
            addresses += _new_addresses(run_root, addresses)
            await asyncio.sleep(_CHECK_EVERY_S)


async def _follow(run_root: Path) -> None:
    while run_root.exists():  # noqa: ASYNC240 -- it is on a tmpfs
        with suppress(OSError):
            if _has_routes(run_root):
                await _forward(run_root)
        await asyncio.sleep(_CHECK_EVERY_S)


if __name__ == "__main__":
    asyncio.run(_follow(Path(sys.argv[1])))

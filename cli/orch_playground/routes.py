"""Forwards ports 80 and 443 of the host's loopback addresses to a playground, so that ``shop.localhost`` answers.

``python -m orch_playground.routes RUN_ROOT`` runs for as long as the playground exists, but listens on the ports only
while some node serves routes. It detects that from the nodes' files, so it needs neither a manager nor the client
library.
"""

import asyncio
import socket
import sys
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

from orch_support.playgrounds import FORWARDING_FILE

#: The file, in the playground's run directory, that lists the IP addresses of the nodes.
ADDRESSES_FILE: Final = "addresses"
_PORTS: Final = (443, 80)
_CONNECT_TIMEOUT_S: Final = 1
#: How often to check for routes. The interval is shorter than HAProxy's start-up time.
_CHECK_EVERY_S: Final = 0.1


def _loopback_addresses() -> list[tuple[int, str]]:
    """Returns the host's loopback addresses as (address family, address) pairs.

    IPv6 is included if the host has it, because clients try IPv6 first.
    """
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
            except OSError:  # Move the unreachable node to the end, so that the next connection tries it last.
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
    """Forwards the host's loopback ports 80 and 443 to the playground's nodes, until no node serves routes.

    Raises OSError if another process uses one of the ports.
    """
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

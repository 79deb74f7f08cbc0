"""The way that this node's tasks have to those of other nodes: by which address, and how large packets may be on it.

The MTU of overlays follows the interface with the data-path address, the kernel's routes to the other nodes, and what
really arrives there: a tunnel or a cloud's network between two hosts often takes less than their interfaces say, and
some routers say nothing when they drop a packet for its size.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import replace
from typing import Final

from orch_agent.network import probe_packets
from orch_agent.network.desired_state import Here
from orch_agent.network.mtu import interface_with, overhead_bytes
from orch_kernel import KernelError
from orch_model.network.addressing import data_path_ports, port_problem
from orch_model.support import logs
from orch_network import limits
from orch_network.host.features import addresses_by_link
from orch_rpc.errors import InvalidArgument

log = logs.get("network")
#: Between two looks at the interface and the routes, which cost some system calls.
LOOK_S: Final = 5.0
#: Between two probes of every way, which cost each other node a packet of full size.
PROBE_S: Final = 60.0
MAX_PROBED: Final = 256
_IP_MTU: Final = 14  # linux/in.h


def own_address_of(wanted: str) -> str:
    """The address that ``--data-path-addr`` means: an address of this host, or the first one of an interface.

    Raises:
        InvalidArgument: there is neither.
    """
    what = f"cannot use the data-path address {wanted}"
    try:
        links = addresses_by_link()
    except KernelError as error:
        raise InvalidArgument(what, str(error)) from error
    if links.get(wanted):
        return links[wanted][0]
    if any(wanted in addresses for addresses in links.values()):
        return wanted
    known = ", ".join(f"{address} ({name})" for name, addresses in links.items() for address in addresses[:1])
    raise InvalidArgument(what, "no interface of this host has it", f"name one of {known}" if known else "")


def refuse_port(port: int) -> None:
    """Refuses a data-path port that cannot be, or that another program of this host has.

    Raises:
        InvalidArgument: with the reason.
    """
    plain, encrypted = data_path_ports(port)
    what = f"cannot carry traffic between tasks at {plain}/udp"
    if problem := port_problem(port):
        raise InvalidArgument(what, problem, "name another one with --data-path-port")
    for each in (plain, encrypted):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as trying:
            try:
                trying.bind(("", each))
            except OSError as error:
                why = f"{each}/udp is taken on this host ({error.strerror})"
                advice = "end the program that has it, or name another port with --data-path-port"
                raise InvalidArgument(what, why, advice) from error


def route_mtu(address: str) -> int:
    """The MTU in bytes that the kernel knows for the way to an address: the route's, or what a router told; else 0."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as asking:
        asking.connect((address, 9))  # sends nothing
        level, option = (socket.IPPROTO_IPV6, 24) if family is socket.AF_INET6 else (socket.IPPROTO_IP, _IP_MTU)
        return asking.getsockopt(level, option)
    return 0


class DataPath:
    """Keeps what the node knows of its own way to others up to date.

    Args:
        here: the node as it was at the start.
        peers: gives the data-path addresses of the nodes that its tasks speak with.
        changed: told when the MTU or the key has changed.
        find_key: gives the node's public key for encrypted networks; None where the kernel cannot encrypt.
    """

    def __init__(
        self,
        here: Here,
        peers: Callable[[], Collection[str]],
        changed: Callable[[Here], None],
        find_key: Callable[[], Awaitable[bytes]] | None = None,
    ) -> None:
        self.here = here
        self._find_key = find_key
        self._peers = peers
        self._changed = changed
        self._probed: dict[str, int] = {}
        self._probe_due_s = 0.0
        self._largest = 0

    async def watch(self) -> None:
        """Looks again and again, until cancelled."""
        while self.here.data_path_address:
            await self.look()
            await asyncio.sleep(LOOK_S)

    async def learn_key(self) -> None:
        """Asks for the node's key, which is another one after the loss of the device that has it."""
        key = await self._find_key() if self._find_key is not None else b""
        if key != self.here.key:
            self.here = replace(self.here, key=key)
            self._changed(self.here)

    async def look(self) -> None:
        """One look; says what has changed."""
        await self.learn_key()
        interface = interface_with(self.here.data_path_address)
        if interface is None:
            return
        peers = sorted(self._peers())
        await self._probe(peers, interface[1])
        known = [size for peer in peers for size in (route_mtu(peer), self._probed.get(peer, 0)) if size]
        overhead = overhead_bytes(self.here.data_path_address)
        mtu = max(limits.MIN_MTU, min(interface[1], *known, limits.MAX_MTU) - overhead)
        if mtu != self.here.mtu:
            log.info("network.mtu", before=self.here.mtu, now=mtu, interface=interface[0])
            self.here = replace(self.here, mtu=mtu)
            self._changed(self.here)

    async def _probe(self, peers: list[str], largest: int) -> None:
        """Learns what arrives at others. A smaller size counts when it was found twice: a packet may get lost."""
        now_s = asyncio.get_running_loop().time()
        fresh = [peer for peer in peers if peer not in self._probed]
        if now_s >= self._probe_due_s or largest != self._largest:
            self._probe_due_s, self._largest = now_s + PROBE_S, largest
            fresh = peers
        asked = fresh[:MAX_PROBED]
        if not asked:
            return
        found = await asyncio.to_thread(probe_packets.path_mtu, asked, largest)
        narrow = [peer for peer, size in found.items() if size < largest]
        if narrow:
            again = await asyncio.to_thread(probe_packets.path_mtu, narrow, largest)
            found |= {peer: max(found[peer], again.get(peer, 0)) for peer in narrow}
        self._probed = {peer: size for peer, size in self._probed.items() if peer in peers}
        # Who answers no ping at all says nothing of the way: the kernel's routes are asked alone.
        self._probed |= {peer: found[peer] if found.get(peer, 0) > probe_packets.SMALL_BYTES else 0 for peer in asked}

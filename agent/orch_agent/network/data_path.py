"""Monitors the data path that carries overlay traffic to other nodes: its address, MTU and encryption key.

The overlay MTU is derived from the data-path interface, the kernel's routes and active probes. Probes are needed
because tunnels and cloud networks often carry less than their interfaces claim, and some routers silently drop
oversized packets.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import replace
from typing import Final

from orch_agent.network import probe_packets
from orch_agent.network.desired_state import LocalNode
from orch_agent.network.mtu import interface_with, overhead_bytes
from orch_kernel import KernelError
from orch_model.network.addressing import data_path_ports, port_problem
from orch_network import limits
from orch_network.host.features import addresses_by_link
from orch_rpc.errors import InvalidArgument
from orch_support import loggers
from orch_support.waiting import until_tick_s

log = loggers.get("network")
#: The interval between checks of the interface and routes. A check costs a few system calls.
POLL_INTERVAL_S: Final = 5.0
#: The interval between path probes. A probe sends a full-size packet to every peer.
PROBE_S: Final = 60.0
#: The most peers in one probe or one check of the kernel's routes. In a larger cluster, peers are checked in rotation.
MAX_PROBED: Final = 256
_IP_MTU: Final = 14  # linux/in.h
_IPV6_MTU: Final = 24  # linux/in6.h


def resolve_data_path_address(requested: str) -> str:
    """Returns the IP address for ``--data-path-addr``, which is a local address or the name of an interface.

    For an interface, its first address is used.

    Raises:
        InvalidArgument: the host has no such address or interface.
    """
    what = f"cannot use the data-path address {requested}"
    try:
        links = addresses_by_link()
    except KernelError as error:
        raise InvalidArgument(what, str(error)) from error
    if links.get(requested):
        return links[requested][0]
    if any(requested in addresses for addresses in links.values()):
        return requested
    known = ", ".join(f"{address} ({name})" for name, addresses in links.items() for address in addresses[:1])
    raise InvalidArgument(
        what, "it is not assigned to any interface on this host", f"use one of {known}" if known else ""
    )


def check_data_path_port(port: int) -> None:
    """Checks that a data-path port is valid and free on this host.

    Raises:
        InvalidArgument: the port is not valid or is in use.
    """
    plain, encrypted = data_path_ports(port)
    what = f"cannot use {plain}/udp for traffic between tasks"
    if problem := port_problem(port):
        raise InvalidArgument(what, problem, "choose another port with --data-path-port")
    for candidate in (plain, encrypted):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            try:
                sock.bind(("", candidate))
            except OSError as error:
                reason = f"{candidate}/udp is in use on this host ({error.strerror})"
                advice = "stop the process that uses it, or choose another port with --data-path-port"
                raise InvalidArgument(what, reason, advice) from error


def route_mtu(address: str) -> int:
    """Returns the kernel's path MTU for an address in bytes (from the route or from ICMP), or 0 if unknown."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.connect((address, 9))  # sends nothing
        if family is socket.AF_INET6:
            return sock.getsockopt(socket.IPPROTO_IPV6, _IPV6_MTU)
        return sock.getsockopt(socket.IPPROTO_IP, _IP_MTU)
    return 0


class DataPath:
    """Keeps the node's overlay MTU and encryption key up to date.

    Args:
        local_node: the node's initial settings.
        peers: returns the data-path addresses of the nodes whose paths limit the overlay MTU.
        changed: called when the MTU or the key changes.
        fetch_key: returns the node's public key for encrypted networks. None if the kernel cannot encrypt.
    """

    def __init__(
        self,
        local_node: LocalNode,
        peers: Callable[[], Collection[str]],
        changed: Callable[[LocalNode], None],
        fetch_key: Callable[[], Awaitable[bytes]] | None = None,
    ) -> None:
        self.local_node = local_node
        self._fetch_key = fetch_key
        self._peers = peers
        self._changed = changed
        #: The path MTU to each peer, from probes and from the kernel's routes. The oldest measurement comes first, and
        #: 0 means unknown.
        self._probed: dict[str, int] = {}
        self._routed: dict[str, int] = {}
        self._probe_due_s = 0.0
        self._largest = 0

    async def watch(self, on_new_key: Callable[[], None]) -> None:
        """Checks the overlay MTU and the encryption key periodically, and calls `on_new_key` when the key changes.

        Runs until cancelled, or returns at once if the node has no data-path address.
        """
        while self.local_node.data_path_address:
            key = self.local_node.key
            await self.check()
            if self.local_node.key != key:
                on_new_key()
            await asyncio.sleep(until_tick_s(POLL_INTERVAL_S))

    async def refresh_key(self) -> None:
        """Fetches the node's public WireGuard key, and calls `changed` if it is new.

        A recreated device has a new key.
        """
        key = await self._fetch_key() if self._fetch_key is not None else b""
        if key != self.local_node.key:
            self.local_node = replace(self.local_node, key=key)
            self._changed(self.local_node)

    async def check(self) -> None:
        """Refreshes the encryption key and recomputes the overlay MTU, and calls `changed` if either is new."""
        await self.refresh_key()
        interface = interface_with(self.local_node.data_path_address)
        if interface is None:
            return
        interface_name, interface_mtu = interface
        peers = set(self._peers())
        self._routed = {peer: size for peer, size in self._routed.items() if peer in peers}
        await self._probe(peers, interface_mtu)
        for peer in _longest_waiting(peers, self._routed):
            self._routed.pop(peer, None)  # moves it to the end of the queue
            self._routed[peer] = route_mtu(peer)
        known = filter(None, (*self._routed.values(), *map(self._probed.get, peers)))
        overhead = overhead_bytes(self.local_node.data_path_address)
        mtu = max(limits.MIN_MTU, min(interface_mtu, *known, limits.MAX_MTU) - overhead)
        if mtu != self.local_node.mtu:
            log.info("network.mtu_changed", before=self.local_node.mtu, now=mtu, interface=interface_name)
            self.local_node = replace(self.local_node, mtu=mtu)
            self._changed(self.local_node)

    async def _probe(self, peers: set[str], largest: int) -> None:
        """Measures the path MTU to new peers with pings of up to `largest` bytes, and periodically to known peers too.

        A result below `largest` is measured twice, to rule out ordinary packet loss.
        """
        now_s = asyncio.get_running_loop().time()
        targets = list(peers.difference(self._probed))[:MAX_PROBED]
        if now_s >= self._probe_due_s or largest != self._largest:
            self._probe_due_s = now_s + PROBE_S
            self._largest = largest
            targets = _longest_waiting(peers, self._probed)
        if not targets:
            return
        found = await asyncio.to_thread(probe_packets.path_mtu, targets, largest)
        narrow = [peer for peer, size in found.items() if size < largest]
        if narrow:
            again = await asyncio.to_thread(probe_packets.path_mtu, narrow, largest)
            found |= {peer: max(found[peer], again.get(peer, 0)) for peer in narrow}
        self._probed = {peer: size for peer, size in self._probed.items() if peer in peers}
        # A peer whose replies are late keeps its previous size. For a peer that ignores pings, only the kernel's routes
        # count.
        for peer in targets:
            known = self._probed.pop(peer, 0)  # moves it to the end of the queue
            size = found.get(peer, 0)
            self._probed[peer] = size if size > probe_packets.SMALL_BYTES else known


def _longest_waiting(peers: set[str], measured: dict[str, int]) -> list[str]:
    """Returns up to `MAX_PROBED` peers to measure next: new peers first, then those with the oldest measurements."""
    oldest_first = [peer for peer in measured if peer in peers]
    return [*peers.difference(measured), *oldest_first][:MAX_PROBED]

"""Creates the probe host: a temporary network namespace that the node's firewall treats as another machine.

A node cannot test its firewall by connecting to itself, because firewalls accept everything on the loopback interface.
The probe host is connected through a veth pair instead, so its packets pass the same chains as those of a client. It
also serves as an outside host to which tasks can connect. None of these packets leaves the machine.
"""

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import BinaryIO, Final

from orch_network import limits
from orch_network.addresses import IPV4, IPV6, Family, mac_of, parse_address
from orch_network.kernel import netns
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket, Request
from orch_proto import defaults

#: The probe host's addresses. The IPv4 range is reserved for network tests (RFC 2544), and the IPv6 range is unique
#: local (RFC 4193).
ADDRESSES: Final = {IPV4: "198.19.255.254", IPV6: "fd6f:7263:6803::2"}
#: The addresses of the node's end of the link.
_GATEWAYS: Final = {IPV4: "198.19.255.253", IPV6: "fd6f:7263:6803::1"}
_NODE_MAC: Final = mac_of(parse_address(_GATEWAYS[IPV4], "gateway"))
_PROBE_HOST_MAC: Final = mac_of(parse_address(ADDRESSES[IPV4], "address"))
_FAR_LINK: Final = "eth0"


class ProbeHost:
    """Creates the probe host for one caller at a time."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    @asynccontextmanager
    async def connected(self, *, with_ipv6: bool) -> AsyncIterator[Path]:
        """Creates the probe host, yields the path of its network namespace, and removes it afterwards.

        The namespace is not mounted anywhere, so the kernel also removes it and its link if orchd is killed.

        Raises:
            KernelError: the namespace or its link cannot be created.
        """
        async with self._lock:
            with await asyncio.to_thread(_create, (IPV4, IPV6) if with_ipv6 else (IPV4,)) as namespace:
                try:
                    yield Path(f"/proc/self/fd/{namespace.fileno()}")
                finally:
                    await asyncio.to_thread(_disconnect)


def _create(families: tuple[Family, ...]) -> BinaryIO:
    """Creates the probe host and its link, and returns the open file that keeps the namespace alive."""
    with ExitStack() as sockets, ExitStack() as undo:
        namespaces = sockets.enter_context(closing(netns.Namespaces()))
        near = sockets.enter_context(closing(NetlinkSocket(NETLINK_ROUTE)))
        with namespaces.inside_new() as fd:
            far = sockets.enter_context(closing(NetlinkSocket(NETLINK_ROUTE)))
        namespace = undo.enter_context(os.fdopen(fd, "rb"))
        ends = rt.LinkEnd(limits.PROBE_LINK, _NODE_MAC), rt.LinkEnd(_FAR_LINK, _PROBE_HOST_MAC, netns_fd=fd)
        near.execute([rt.delete_link(limits.PROBE_LINK), rt.create_veth(*ends, defaults.NETWORK_MTU)])
        near_index = socket.if_nametoindex(limits.PROBE_LINK)
        far_index = rt.links_by_name(far)[_FAR_LINK].index
        if IPV6 in families:
            netns.write_sysctl(f"ipv6/conf/{limits.PROBE_LINK}/disable_ipv6", "0")
        far.execute([rt.set_link_up(far_index, _FAR_LINK), rt.activate_link(far_index, _FAR_LINK)])
        near.execute([rt.activate_link(near_index, limits.PROBE_LINK)])
        for family in families:
            near.execute(_node_side(family, near_index))
            far.execute(_probe_host_side(family, far_index))
        undo.pop_all()
        return namespace


def _node_side(family: Family, index: int) -> list[Request]:
    address = parse_address(ADDRESSES[family], "address")
    return [
        rt.add_address(index, parse_address(_GATEWAYS[family], "gateway"), family.bits),
        rt.replace_neighbour(rt.Neighbour(index, address, _PROBE_HOST_MAC)),
        # The local table takes precedence over policy routing, which would send the replies out of the machine.
        rt.add_route(rt.Route(address, family.bits, index, table=rt.RT_TABLE_LOCAL)),
    ]


def _probe_host_side(family: Family, index: int) -> list[Request]:
    gateway = parse_address(_GATEWAYS[family], "gateway")
    return [
        rt.add_address(index, parse_address(ADDRESSES[family], "address"), family.bits),
        rt.replace_neighbour(rt.Neighbour(index, gateway, _NODE_MAC)),
        rt.add_route(rt.Route(family.any_address, 0, index, gateway)),
    ]


def _disconnect() -> None:
    with closing(NetlinkSocket(NETLINK_ROUTE)) as netlink:
        netlink.execute([rt.delete_link(limits.PROBE_LINK)])

"""Reads and watches the host's IP routes.

The node reports them to the leader, so that automatically allocated subnets do not overlap them, and so that new
networks get IPv6 if the host has no IPv4 route.
"""

import asyncio
import ipaddress
import socket
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Final

from orch_kernel import KernelError
from orch_model.network.host_routes import summarize
from orch_network import limits
from orch_network.addresses import IPV4, IPV6, Subnet
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket
from orch_support import loggers

log = loggers.get("node")
#: The netlink multicast groups for address and route changes: RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR, RTMGRP_IPV4_ROUTE
#: and RTMGRP_IPV6_ROUTE of linux/rtnetlink.h.
_GROUPS: Final = 0x10 | 0x100 | 0x40 | 0x400
#: The debounce time. Routes change in bursts, and changes within this time are reported together.
_BURST_S: Final = 0.1
#: The subnets of the links to orch's own routers, which are not reported. Each network adds several routes in them.
_UPLINKS: Final = Subnet(limits.UPLINK_POOL, limits.UPLINK_PREFIX_LENGTH)
_UPLINKS6: Final = Subnet(limits.UPLINK_POOL6, limits.UPLINK_PREFIX_LENGTH6)


def host_routes() -> list[str]:
    """Returns the subnets that the host has routes to, summarised into a limited number of CIDR prefixes.

    It covers all IPv4 and IPv6 routing tables, including local addresses. The list is empty if they cannot be read.
    """
    try:
        with closing(NetlinkSocket(NETLINK_ROUTE)) as link:
            bodies = [body for family in (IPV4, IPV6) for body in link.dump(rt.list_routes(family))]
    except KernelError as error:
        log.warning("node.routes_unreadable", why=str(error))
        return []
    destinations = filter(None, map(rt.read_destination, bodies))
    return summarize(
        ipaddress.ip_network(destination, strict=False)
        for destination in destinations
        if destination[0] not in _UPLINKS and destination[0] not in _UPLINKS6
    )


def is_ipv6_only() -> bool:
    """Returns whether the host has a default route for IPv6 and none for IPv4. False if the routes cannot be read."""
    with suppress(KernelError), closing(NetlinkSocket(NETLINK_ROUTE)) as link:
        has_route = {
            family: any(map(rt.is_default_route, link.dump(rt.list_routes(family)))) for family in (IPV4, IPV6)
        }
        return has_route[IPV6] and not has_route[IPV4]
    return False


async def watch_host(changed: Callable[[], None]) -> None:
    """Calls ``changed`` at the start, and whenever the host's addresses or routes change, until cancelled."""
    loop = asyncio.get_running_loop()
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, NETLINK_ROUTE) as events:
        events.bind((0, _GROUPS))
        while True:
            changed()
            # The content of an event does not matter, and an overflow (ENOBUFS) also means that something changed.
            with suppress(OSError):
                await loop.sock_recv(events, 1)
            await asyncio.sleep(_BURST_S)
            with suppress(OSError):
                while events.recv(1):
                    pass


async def watch_routes(changed: Callable[[], None]) -> None:
    """Calls ``changed`` whenever `host_routes` or `is_ipv6_only` changes, until cancelled."""
    known = host_routes(), is_ipv6_only()

    def compare() -> None:
        nonlocal known
        current = host_routes(), is_ipv6_only()
        if current != known:
            known = current
            changed()

    await watch_host(compare)

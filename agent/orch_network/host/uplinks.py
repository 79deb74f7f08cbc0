"""Creates, configures and checks uplinks, the veth links between the host and the routers, on the host's side.

Every ``netlink`` argument is a socket in the host's namespace.
"""

from __future__ import annotations

import errno
from collections.abc import Collection

from orch_kernel import KernelError
from orch_network import limits
from orch_network.addresses import IPV6, Family, short_digest
from orch_network.datapath.router import Router
from orch_network.datapath.uplink import Uplink
from orch_network.errors import NetworkLimitExceeded
from orch_network.kernel import netns
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NetlinkSocket

_LOOPBACK6 = bytes(15) + b"\1"


def uplink_name(root: str, network_id: str) -> str:
    """Returns the 12-character interface name of the host's end of a network's uplink.

    The name is a hash of the network process's root directory and the network's ID, so it is unique for that pair.
    """
    return limits.UPLINK_PREFIX + short_digest(f"{root}\0{network_id}".encode(), 4)


def free_uplink(used: Collection[int]) -> Uplink:
    """Returns the uplink (host-to-router subnet) with the lowest index that is not in ``used``.

    Raises:
        NetworkLimitExceeded: All indexes are in use.
    """
    for index in range(limits.MAX_NETWORKS):
        if index not in used:
            return Uplink(index)
    raise NetworkLimitExceeded(f"a node can have at most {limits.MAX_NETWORKS} networks; remove an unused one")


def create(netlink: NetlinkSocket, router: Router) -> None:
    """Creates and configures the veth pair between the host and a router, replacing any leftover link of that name."""
    near = rt.LinkEnd(router.link_name, router.uplink.node_mac)
    far = rt.LinkEnd(limits.ROUTER_UPLINK, router.uplink.router_mac, netns_fd=router.fd)
    request = rt.create_veth(near, far, router.network.mtu)
    try:
        netlink.execute([request])
    except KernelError as failure:
        if failure.number != errno.EEXIST:
            raise
        netlink.execute([rt.delete_link(router.link_name), request])
    link = rt.links_by_name(netlink).get(router.link_name)
    if link is None:
        raise KernelError(f"find link {router.link_name}", errno.ENODEV)
    configure(netlink, router, link.index)


def configure(netlink: NetlinkSocket, router: Router, index: int) -> None:
    """Brings up the host's end of a router's uplink, and sets its sysctls, MTU, addresses, neighbours and routes."""
    # Sysctls come first. If IPv6 is disabled on the host, the link rejects addresses until it is enabled.
    for name, value in _uplink_sysctls(router).items():
        netns.write_sysctl(name, value)
    netlink.execute(
        [
            rt.set_link_up(index, router.link_name),
            rt.set_link_mtu(index, router.link_name, router.network.mtu),
            *(rt.add_address(index, *address) for address in _uplink_addresses(router)),
            *(rt.replace_neighbour(neighbour) for neighbour in _uplink_neighbours(router, index)),
            *(rt.add_route(route) for route in _uplink_routes(router, index)),
        ]
    )


def read_entries(netlink: NetlinkSocket, families: Collection[Family]) -> set[object]:
    """Returns the host's addresses, orch's routes and the static IPv6 neighbours in one set, for `is_configured`."""
    entries: set[object] = set()
    for family in families:
        entries.update(map(rt.read_address, netlink.dump(rt.list_addresses(family))))
        entries.update(map(rt.read_route, netlink.dump(rt.list_routes(family))))
    if IPV6 in families:
        entries.update(map(rt.read_neighbour, netlink.dump(rt.list_neighbours(IPV6))))
    return entries


def is_configured(router: Router, link: rt.Link, entries: set[object]) -> bool:
    """Returns whether the host's end of a router's uplink is up and fully configured.

    It checks the MTU, sysctls, addresses, neighbours and routes. ``entries`` is the host's current state, as returned
    by `read_entries`.
    """
    if not link.is_up or link.mtu != router.network.mtu:
        return False
    if any(netns.read_sysctl(name) != value for name, value in _uplink_sysctls(router).items()):
        return False
    addresses = [rt.LinkAddress(link.index, address, length) for address, length in _uplink_addresses(router)]
    return entries.issuperset(
        [*addresses, *_uplink_neighbours(router, link.index), *_uplink_routes(router, link.index)]
    )


def _uplink_sysctls(router: Router) -> dict[str, str]:
    name = router.link_name
    desired = {
        # Routes the node's connections to 127.0.0.1:PORT to the router. The input chain blocks the reverse direction.
        f"ipv4/conf/{name}/route_localnet": "1",
        f"ipv4/conf/{name}/rp_filter": "0",
    }
    if router.has_ipv6:
        desired |= {f"ipv6/conf/{name}/disable_ipv6": "0", f"ipv6/conf/{name}/accept_ra": "0"}
    return desired


def _uplink_addresses(router: Router) -> list[tuple[bytes, int]]:
    """Returns the (address, prefix length) of the host's end of a router's uplink, for each address family."""
    return [(router.uplink.node_address(family), router.uplink.prefix_length(family)) for family in router.families]


def _uplink_neighbours(router: Router, index: int) -> list[rt.Neighbour]:
    """Returns the host's static neighbour entries for a router's IPv6 uplink addresses.

    These entries make neighbour discovery unnecessary.
    """
    addresses = router.uplink.router_addresses(IPV6) if router.has_ipv6 else []
    return [rt.Neighbour(index, address, router.uplink.router_mac) for address in addresses]


def _uplink_routes(router: Router, index: int) -> list[rt.Route]:
    """Returns the host's routes to a router's uplink addresses.

    They are in the local routing table, so that they take precedence over any route that DHCP or a router advertisement
    adds.
    """
    routes = [
        rt.Route(address, family.bits, index, table=rt.RT_TABLE_LOCAL)
        for family in router.families
        for address in router.uplink.router_addresses(family)
    ]
    if router.has_ipv6:  # makes [::1]:PORT work, because IPv6 has no route_localnet
        routes.append(rt.Route(_LOOPBACK6, 128, index, table=rt.RT_TABLE_LOCAL, kind=rt.RTN_LOCAL))
    return routes

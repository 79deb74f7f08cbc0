"""Detects the host's network features: the link types that its kernel supports, its interfaces and their addresses.

Features are named as in `orch_model.network.features`.
"""

from __future__ import annotations

from orch_kernel import KernelError
from orch_network import limits
from orch_network.addresses import IPV4, IPV6, format_address
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel import wireguard
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket
from orch_network.kernel.sublinks import has_master, supports_link_type

_KINDS = ("ipvlan", "macvlan", "vlan")
_LINK_LOCAL = (b"\xa9\xfe", b"\xfe\x80")


def _is_reported(name: str) -> bool:
    return name not in ("", "lo", limits.PROBE_LINK) and not name.startswith(limits.UPLINK_PREFIX)


def node_features() -> list[str]:
    """Returns the node's network features: its supported link types, such as "macvlan", and "link:NAME" per interface.

    The loopback interface, orch's uplinks and the members of a bridge or bond are omitted.

    Raises:
        KernelError: A netlink request failed.
    """
    link = NetlinkSocket(NETLINK_ROUTE)
    try:
        kinds = [kind for kind in _KINDS if supports_link_type(link, kind)]
        bodies = [body for body in link.dump(rt.list_links()) if not has_master(body)]
    finally:
        link.close()
    names = sorted(rt.read_link(body).name for body in bodies)
    links = [f"link:{name}" for name in names if _is_reported(name)]
    return kinds + links[: limits.MAX_REPORTED_LINKS]


def can_encrypt() -> bool:
    """Returns whether the kernel reports WireGuard support."""
    try:
        return wireguard.find_family() > 0
    except KernelError:
        return False


def addresses_by_link() -> dict[str, list[str]]:
    """Returns the addresses of each interface, omitting loopback and link-local addresses.

    Raises:
        KernelError: A netlink request failed.
    """
    link = NetlinkSocket(NETLINK_ROUTE)
    try:
        names = {interface.index: interface.name for interface in rt.links_by_name(link).values()}
        found = [rt.read_address(body) for family in (IPV4, IPV6) for body in link.dump(rt.list_addresses(family))]
    finally:
        link.close()
    result: dict[str, list[str]] = {}
    for index, address, _ in found:
        name = names.get(index, "")
        if _is_reported(name) and not address.startswith(_LINK_LOCAL):
            result.setdefault(name, []).append(format_address(address))
    return result

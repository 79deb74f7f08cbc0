"""Lists the host's IP addresses, and chooses the one on which a new cluster should run."""

import socket
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final, override

from orch_model.network.private_addresses import is_private_address
from orch_network import limits
from orch_network.addresses import IPV4, IPV6
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket

#: The kinds of interface that lead to other hosts. A network card has no kind, and a container's uplink is a veth.
_REAL_KINDS: Final = ("", "bond", "team", "vlan", "macvlan", "ipvlan", "veth")
_VPN_KINDS: Final = ("wireguard", "tun", "ovpn", "ovpn-dco", "xfrm", "vti", "vti6")
#: The bridges of VirtualBox and VMware look like network cards.
_BRIDGE_NAMES: Final = ("vboxnet", "vmnet")


@dataclass(frozen=True, slots=True)
class HostAddress:
    """An IP address of this host, and the interface that has it."""

    address: str
    interface: str
    #: The kind of interface, as ``ip -details link`` shows it.
    kind: str = ""
    #: False if the interface is down, or the address is secondary, temporary or deprecated.
    is_dependable: bool = True

    @override
    def __str__(self) -> str:
        return f"{self.address} ({self.interface})"

    @property
    def is_private(self) -> bool:
        """Whether the address belongs to a private network."""
        return is_private_address(self.address)

    @property
    def is_ipv6(self) -> bool:
        """Whether this is an IPv6 address."""
        return ":" in self.address


def host_addresses() -> list[HostAddress]:
    """Returns the addresses of the host in the kernel's order, except those on orch's own links.

    Raises:
        KernelError: a netlink request failed.
    """
    with closing(NetlinkSocket(NETLINK_ROUTE)) as netlink:
        links = {link.index: link for link in rt.links_by_name(netlink).values()}
        bodies = [body for family in (IPV4, IPV6) for body in netlink.dump(rt.list_addresses(family))]
    found = []
    for body in bodies:
        index, packed, _ = rt.read_address(body)
        link = links.get(index)
        if link is not None and not link.name.startswith(limits.UPLINK_PREFIX):
            is_dependable = link.is_up and rt.is_primary_address(body)
            found.append(HostAddress(str(ip_address(packed)), link.name, link.kind, is_dependable))
    return found


def cluster_addresses(addresses: Sequence[HostAddress], default_source: str) -> list[HostAddress]:
    """Returns the addresses on which a new cluster could run, best first.

    Private addresses come first, which keeps the cluster's traffic off the internet. The addresses of bridges, such as
    Docker's, and of VPNs are left out, because other hosts usually cannot reach them.

    Args:
        addresses: the host's addresses.
        default_source: the source address of the host's default route.
    """
    uplink = next((each.interface for each in addresses if each.address == default_source), "")
    routed_ipv4 = (each for each in addresses if not each.is_ipv6 and not ip_address(each.address).is_link_local)
    with_public_ipv4 = {each.interface for each in routed_ipv4 if not each.is_private}

    def is_usable(each: HostAddress) -> bool:
        parsed = ip_address(each.address)
        if not each.is_dependable or parsed.is_loopback or parsed.is_link_local or each.kind in _VPN_KINDS:
            return False
        # The uplink may be a bridge, as on Proxmox, or a PPP link.
        if each.address == default_source:
            return True
        # A private address beside a public one is not a network between the user's hosts. On DigitalOcean, it is the
        # anchor of a reserved IP, and on Linode, all customers of the data centre share its network.
        if each.is_private and not each.is_ipv6 and each.interface in with_public_ipv4:
            return False
        is_real = each.kind in _REAL_KINDS and each.interface != "lo" and not each.interface.startswith(_BRIDGE_NAMES)
        return is_real or each.interface == uplink

    def rank(each: HostAddress) -> tuple[bool, ...]:
        return not each.is_private, each.is_ipv6, each.address != default_source, each.interface != uplink

    return sorted(filter(is_usable, addresses), key=rank)


def default_route_address() -> str:
    """Returns the source address of the host's default route, or the loopback address if there is none."""
    # These addresses are reserved for documentation (RFC 5737, RFC 3849), so they should match only the default route.
    return source_address("192.0.2.1") or source_address("2001:db8::1") or "127.0.0.1"


def source_address(destination: str) -> str:
    """Returns the local IP address that the kernel would use to reach `destination`, or "" if there is no route.

    It connects a UDP socket to find out, which sends no packets.
    """
    with suppress(OSError, ValueError):
        family = socket.AF_INET if ip_address(destination).version == 4 else socket.AF_INET6
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((destination, 9))
            return str(probe.getsockname()[0])
    return ""

"""Defines the addresses on an uplink, which is the veth link between the host and a network's router.

The host cannot see which task sent a packet, because task addresses never leave their router. Instead, the router has
several addresses on the uplink, and the host's firewall rules use these addresses to tell kinds of traffic apart.
"""

from __future__ import annotations

from dataclasses import dataclass

from orch_network import limits
from orch_network.addresses import IPV4, IPV6, Family, Subnet, family_of, mac_of

UPLINK_POOLS = {
    IPV4: Subnet(limits.UPLINK_POOL, limits.UPLINK_PREFIX_LENGTH),
    IPV6: Subnet(limits.UPLINK_POOL6, limits.UPLINK_PREFIX_LENGTH6),
}
#: The number of host bits in an uplink's subnet.
UPLINK_HOST_BITS = 3
NODE_HOST = 1
#: The host number of the router's first address, to which the node forwards published ports.
ROUTER_HOST = 2
#: The host number of the address to which HAProxy connects. It is a separate address, so that its ports cannot clash
#: with published ports. It differs from `ROUTER_HOST` only in its last bit.
ROUTE_HOST = 3
#: The host number of the source address that tells the node that a packet comes from a confined task.
CONFINED_HOST = 4
#: The host number of the source address for the connections of all other tasks. No port is forwarded to this address,
#: so an inbound client can never match one of their flows.
OUTBOUND_HOST = 5


def is_uplink_address(address: bytes) -> bool:
    """Returns whether an address is in the pool that is reserved for uplinks, the links between host and routers."""
    return address in UPLINK_POOLS[family_of(address)]


@dataclass(frozen=True, slots=True)
class Uplink:
    """The addresses of one uplink, which is the veth link between the host and a network's router.

    The uplink uses subnet number ``index`` of each family's address pool.
    """

    index: int

    @classmethod
    def with_address(cls, address: bytes) -> Uplink:
        """Returns the uplink whose subnet contains a packed address."""
        pool = UPLINK_POOLS[family_of(address)].network
        return cls((int.from_bytes(address, "big") - int.from_bytes(pool, "big")) >> UPLINK_HOST_BITS)

    def node_address(self, family: Family) -> bytes:
        """Returns the IP address of the host's end of the uplink."""
        return self.address(family, NODE_HOST)

    def router_address(self, family: Family) -> bytes:
        """Returns the router's first address on the uplink, to which the host forwards published ports."""
        return self.address(family, ROUTER_HOST)

    def route_address(self, family: Family) -> bytes:
        """Returns the router's second address on the uplink, to which HAProxy connects in order to reach tasks."""
        return self.address(family, ROUTE_HOST)

    def router_addresses(self, family: Family) -> list[bytes]:
        """Returns all four addresses of the router's end of the uplink.

        The first receives the traffic of published ports, and the second HAProxy's connections. The last two are only
        used as SNAT source addresses for traffic from tasks.
        """
        return [self.address(family, host) for host in (ROUTER_HOST, ROUTE_HOST, CONFINED_HOST, OUTBOUND_HOST)]

    @property
    def node_mac(self) -> bytes:
        """The MAC address of the host's end of the uplink."""
        return mac_of(self.node_address(IPV4))

    @property
    def router_mac(self) -> bytes:
        """The MAC address of the router's end of the uplink."""
        return mac_of(self.router_address(IPV4))

    @staticmethod
    def prefix_length(family: Family) -> int:
        """Returns the prefix length of an uplink's subnet: 29 for IPv4, and 125 for IPv6."""
        return family.bits - UPLINK_HOST_BITS

    def address(self, family: Family, host: int) -> bytes:
        """Returns the packed address in this uplink's subnet that has the given host number, such as `NODE_HOST`."""
        pool = int.from_bytes(UPLINK_POOLS[family].network, "big")
        return (pool + (self.index << UPLINK_HOST_BITS) + host).to_bytes(family.size_bytes, "big")

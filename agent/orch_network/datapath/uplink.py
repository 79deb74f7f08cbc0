"""The addresses on an uplink, the link between the node and a router.

The node cannot see which task sent a packet, because task addresses never leave their router. So the router has
several addresses, and the node's rules tell kinds of traffic apart by them.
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
#: The router's first address, to which published ports lead.
ROUTER_HOST = 2
#: Routes use this address, so their ports cannot clash with published ones. Only its last bit differs from the first.
ROUTE_HOST = 3
#: This source tells the node that a packet is from a confined task.
CONFINED_HOST = 4
#: Other tasks connect from this address. No port leads to it, so no client matches their flows.
OUTBOUND_HOST = 5


def is_uplink_address(address: bytes) -> bool:
    """Returns whether an address belongs to either end of any uplink."""
    return address in UPLINK_POOLS[family_of(address)]


@dataclass(frozen=True, slots=True)
class Uplink:
    """The link between the node and a router. It uses subnet number ``index`` of each family's pool."""

    index: int

    def node_address(self, family: Family) -> bytes:
        """Returns the address of the node's end."""
        return self.address(family, NODE_HOST)

    def router_address(self, family: Family) -> bytes:
        """Returns the address of the router's end, which receives the traffic of published ports."""
        return self.address(family, ROUTER_HOST)

    def route_address(self, family: Family) -> bytes:
        """Returns the second address of the router's end, which receives HAProxy's connections."""
        return self.address(family, ROUTE_HOST)

    def router_addresses(self, family: Family) -> list[bytes]:
        """Returns all addresses of the router's end. The last two are only sources of what tasks send."""
        return [self.address(family, host) for host in (ROUTER_HOST, ROUTE_HOST, CONFINED_HOST, OUTBOUND_HOST)]

    @property
    def node_mac(self) -> bytes:
        """The MAC of the node's end."""
        return mac_of(self.node_address(IPV4))

    @property
    def router_mac(self) -> bytes:
        """The MAC of the router's end."""
        return mac_of(self.router_address(IPV4))

    @staticmethod
    def prefix_length(family: Family) -> int:
        """Returns the prefix length of both ends."""
        return family.bits - UPLINK_HOST_BITS

    def address(self, family: Family, host: int) -> bytes:
        """Returns the address with a host number such as `NODE_HOST`."""
        pool = int.from_bytes(UPLINK_POOLS[family].network, "big")
        return (pool + (self.index << UPLINK_HOST_BITS) + host).to_bytes(family.size_bytes, "big")

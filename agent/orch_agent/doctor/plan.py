"""Plans the doctor's temporary network: each node's address and which nodes it probes. Performs no I/O."""

from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Address, IPv6Network
from typing import Final

from orch_proto import defaults
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import node_pb2 as calls
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types

#: The ID of the node's placeholder task, and of the plain network and its service.
NAME: Final = "orch-doctor"
#: The placeholder task's address for outgoing IPv6 connections. It never crosses the overlay.
IPV6_ADDRESS: Final = IPv6Address("fd6f:7263:6804::10")
_IPV6_SUBNET: Final = IPv6Network("fd6f:7263:6804::/64")
_FIRST: Final = 16
MAX_NODES: Final = 1024
#: Up to this many nodes, every pair is probed. In larger clusters each node probes a subset.
ALL_PAIRS_NODES: Final = 32


def peers_of(position: int, count: int) -> list[int]:
    """Returns which other nodes the node at `position` probes, as positions in the list of `count` checked nodes.

    In a small cluster, these are all other nodes. In a large cluster, they are 1, 2, 4, 8 … positions further on,
    wrapping around. Each node is then probed by up to ten others, and the tested paths connect all nodes.
    """
    if count <= ALL_PAIRS_NODES:
        return [other for other in range(count) if other != position]
    steps = (1 << power for power in range(count.bit_length()))
    return [(position + step) % count for step in steps if step < count]


@dataclass(frozen=True, slots=True)
class Overlay:
    """The plan of one temporary network, which has one service with a placeholder task on each node."""

    #: The ID of the network and of its service.
    name: str
    subnet: IPv4Network
    vni: int
    is_encrypted: bool

    def address_of(self, position: int) -> str:
        """Returns the address of the placeholder task on the node at `position` in the list of checked nodes."""
        return str(self.subnet[_FIRST + position])

    def network(self, data_path_port: int, *, with_ipv6: bool = False) -> objects.Network:
        """Returns the Network object, as the leader's allocator would produce it."""
        result = objects.Network(id=self.name, vni=self.vni, data_path_port=data_path_port)
        result.spec.annotations.name = self.name
        result.spec.encrypted = self.is_encrypted
        result.ipam.pools.add(subnet=str(self.subnet), gateway=str(self.subnet[1]))
        if with_ipv6:
            result.ipam.pools.add(subnet=str(_IPV6_SUBNET), gateway=str(_IPV6_SUBNET[1]))
        return result

    def service(self, nodes: Sequence[calls.ExaminedNode]) -> dispatcher.ServiceEndpoints:
        """Returns the endpoints of the service: one placeholder task on each responsive node."""
        result = dispatcher.ServiceEndpoints(service_id=self.name, name=self.name, mode=types.ENDPOINT_MODE_VIP)
        attachment = result.networks.add(network_id=self.name, virtual_ip=str(self.subnet[2]))
        for position, node in enumerate(nodes):
            if node.answers and node.data_path_address:
                attachment.endpoints.add(
                    task_id=f"{NAME}-{position}",
                    slot=position + 1,
                    address=f"{self.address_of(position)}/{self.subnet.prefixlen}",
                    node_id=node.node_id,
                    data_path_address=node.data_path_address,
                )
        return result


# The subnets are reserved for network tests (RFC 2544), and visible only inside the temporary networks.
# Both VXLAN identifiers are outside the range that the allocator uses.
PLAIN: Final = Overlay(NAME, IPv4Network("198.18.0.0/16"), defaults.VNI_DOCTOR, is_encrypted=False)
ENCRYPTED: Final = Overlay(f"{NAME}-encrypted", IPv4Network("198.19.0.0/17"), defaults.VNI_FIRST - 1, is_encrypted=True)

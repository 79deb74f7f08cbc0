"""Who probes whom, and under which addresses, in the network that an examination makes for itself. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from orch_proto import defaults
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import node_pb2 as calls
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types

#: Id of the network, of its service, and of the task that stands for the node in it.
NAME: Final = "orch-doctor"
#: For tests of networks (RFC 2544): nobody's own, and seen by nothing but the network itself.
SUBNET: Final = IPv4Network("198.18.0.0/16")
GATEWAY: Final = SUBNET[1]
VIRTUAL_ADDRESS: Final = SUBNET[2]
_FIRST: Final = 16
MAX_NODES: Final = 1024
#: Up to so many nodes each probes every other one; of more, each probes some, and is probed by as many.
ALL_PAIRS_NODES: Final = 32


def address_of(position: int) -> IPv4Address:
    """The address of the node at a place in the list."""
    return SUBNET[_FIRST + position]


def peers_of(position: int, count: int) -> list[int]:
    """The places of the nodes that one probes.

    Of many nodes, those 1, 2, 4, 8 … places further round the ring: each is probed by some ten others, and the ways
    that were tried join all nodes.
    """
    if count <= ALL_PAIRS_NODES:
        return [other for other in range(count) if other != position]
    steps = (1 << power for power in range(count.bit_length()))
    return [(position + step) % count for step in steps if step < count]


def network(data_path_port: int) -> objects.Network:
    """The network as an allocator would have made it."""
    made = objects.Network(id=NAME, vni=defaults.VNI_DOCTOR, data_path_port=data_path_port)
    made.spec.annotations.name = NAME
    made.ipam.pools.add(subnet=str(SUBNET), gateway=str(GATEWAY))
    return made


def service(nodes: Sequence[calls.ExaminedNode]) -> dispatcher.ServiceEndpoints:
    """A service with a task on each node that answers."""
    made = dispatcher.ServiceEndpoints(service_id=NAME, name=NAME, mode=types.ENDPOINT_MODE_VIP)
    on = made.networks.add(network_id=NAME, virtual_ip=str(VIRTUAL_ADDRESS))
    for position, node in enumerate(nodes):
        if node.answers and node.data_path_address:
            on.endpoints.add(
                task_id=f"{NAME}-{position}",
                slot=position + 1,
                address=f"{address_of(position)}/{SUBNET.prefixlen}",
                node_id=node.node_id,
                data_path_address=node.data_path_address,
            )
    return made

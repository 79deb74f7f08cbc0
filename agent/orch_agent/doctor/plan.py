"""Plans the doctor's temporary network: each node's address and which nodes it probes. Performs no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from orch_proto import defaults
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import node_pb2 as calls
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types

#: The ID of the network, its service and the node's placeholder task.
NAME: Final = "orch-doctor"
#: Reserved for network tests (RFC 2544). The addresses are visible only inside the temporary network.
SUBNET: Final = IPv4Network("198.18.0.0/16")
GATEWAY: Final = SUBNET[1]
VIRTUAL_ADDRESS: Final = SUBNET[2]
_FIRST: Final = 16
MAX_NODES: Final = 1024
#: Up to this many nodes, every pair is probed. In larger clusters each node probes a subset.
ALL_PAIRS_NODES: Final = 32


def address_of(position: int) -> IPv4Address:
    """Returns the address on the temporary network of the node at `position` in the list of checked nodes."""
    return SUBNET[_FIRST + position]


def peers_of(position: int, count: int) -> list[int]:
    """Returns which other nodes the node at `position` probes, as positions in the list of `count` checked nodes.

    In a small cluster, these are all other nodes. In a large cluster, they are 1, 2, 4, 8 … positions further on,
    wrapping around. Each node is then probed by up to ten others, and the tested paths connect all nodes.
    """
    if count <= ALL_PAIRS_NODES:
        return [other for other in range(count) if other != position]
    steps = (1 << power for power in range(count.bit_length()))
    return [(position + step) % count for step in steps if step < count]


def network(data_path_port: int) -> objects.Network:
    """Returns the Network object of the check's temporary overlay, as the leader's allocator would produce it."""
    result = objects.Network(id=NAME, vni=defaults.VNI_DOCTOR, data_path_port=data_path_port)
    result.spec.annotations.name = NAME
    result.ipam.pools.add(subnet=str(SUBNET), gateway=str(GATEWAY))
    return result


def service(nodes: Sequence[calls.ExaminedNode]) -> dispatcher.ServiceEndpoints:
    """Returns the endpoints of the check's temporary service: one placeholder task on each responsive node."""
    result = dispatcher.ServiceEndpoints(service_id=NAME, name=NAME, mode=types.ENDPOINT_MODE_VIP)
    attachment = result.networks.add(network_id=NAME, virtual_ip=str(VIRTUAL_ADDRESS))
    for position, node in enumerate(nodes):
        if node.answers and node.data_path_address:
            attachment.endpoints.add(
                task_id=f"{NAME}-{position}",
                slot=position + 1,
                address=f"{address_of(position)}/{SUBNET.prefixlen}",
                node_id=node.node_id,
                data_path_address=node.data_path_address,
            )
    return result

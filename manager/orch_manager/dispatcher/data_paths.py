"""Two nodes cannot take traffic between tasks at one address: half of the packets would reach the wrong one."""

from __future__ import annotations

import ipaddress

from orch_manager.store.tables import Reader
from orch_proto.objects_pb2 import Node, NodeState


def why_taken(reader: Reader, node_id: str, address: str) -> str:
    """Why a node cannot have a data-path address; empty when it can.

    The one that is up has it. An address may pass on to another host when the first one is down, as it does when a
    machine is replaced, or when the first one is known only from a backup.
    """
    try:
        if not address or ipaddress.ip_address(address).is_loopback:
            return ""
    except ValueError:
        return ""  # a name, which is nobody's data path
    for other in reader.all(Node):
        if (
            other.id != node_id
            and other.description.data_path_address == address
            and other.status.state == NodeState.NODE_STATE_READY
            and not other.status.restored
        ):
            return f"its data-path address {address} is that of node {other.description.hostname or other.id}"
    return ""

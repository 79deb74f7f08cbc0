"""Keeps data-path addresses unique, so that overlay traffic cannot reach the wrong node."""

from __future__ import annotations

import ipaddress
from functools import lru_cache

from orch_manager.store.tables import StoreReader
from orch_proto.objects_pb2 import Node, NodeState
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER


def conflict_reason(reader: StoreReader, node_id: str, address: str, source: str = "") -> str:
    """Returns why a node cannot use a data-path address, or an empty string.

    A node that is up keeps its address. If it is down or known only from a backup, a replacement machine may take the
    address over. A worker must prove that it is the replacement through its `source` address, which must be the
    data-path address or the one that the old node connected from. Otherwise any worker could capture a rebooting node's
    traffic and lock it out.
    """
    desired = _canonical(address)
    if not desired:
        return ""
    node = reader.get(Node, node_id) or Node()
    is_entitled = node.role == NODE_ROLE_MANAGER or desired in (source, _canonical(node.description.data_path_address))
    for other in reader.all(Node):
        if other.id == node_id or _canonical(other.description.data_path_address) != desired:
            continue
        is_up = other.status.state == NodeState.NODE_STATE_READY and not other.status.restored
        if is_up or not (is_entitled or (source and source == other.status.address)):
            return f"its data-path address {desired} belongs to node {other.description.hostname or other.id}"
    return ""


def _canonical(address: str) -> str:
    """Returns an IP address in canonical form, or "" for names and loopback addresses, which nodes may share."""
    return _parsed(address.partition("%")[0][:64])


@lru_cache(maxsize=4096)
def _parsed(address: str) -> str:
    try:
        parsed = ipaddress.ip_address(address)
    except ValueError:
        return ""
    parsed = getattr(parsed, "ipv4_mapped", None) or parsed
    return "" if parsed.is_loopback else str(parsed)

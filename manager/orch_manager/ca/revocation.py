"""Revokes the certificates of removed nodes and demoted managers.

There is no certificate revocation list. Instead, managers keep the IDs of removed nodes until their certificates
expire, and check the role in each node's latest certificate (`orch_rpc.authorization.ServerPolicy`).
"""

from __future__ import annotations

from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_proto.objects_pb2 import Cluster, Node, RemovedNode
from orch_proto.specs_pb2 import NodeRole


def revoke_node(transaction: Transaction, node: Node) -> None:
    """Revokes a node's certificate. Call this in the transaction that deletes the node."""
    if node.certificate.not_after_unix_ms <= transaction.now_unix_ms:
        return
    for cluster in transaction.all(Cluster):
        edited = transaction.edit(Cluster, cluster.id)
        edited.removed_nodes.append(RemovedNode(node_id=node.id, not_after_unix_ms=node.certificate.not_after_unix_ms))
        transaction.update(edited)


class RemovedNodes:
    """A cached check for removed nodes, fast enough to run on every call."""

    def __init__(self, reader: StoreReader) -> None:
        self._reader = reader
        self._version = -1
        self._ids: frozenset[str] = frozenset()

    def __call__(self, node_id: str) -> bool:
        """Returns whether this node was removed."""
        for cluster in self._reader.all(Cluster)[:1]:
            if cluster.meta.version_index != self._version:
                self._version = cluster.meta.version_index
                self._ids = frozenset(removed_node.node_id for removed_node in cluster.removed_nodes)
        return node_id in self._ids


class DemotedManagers:
    """A check for nodes that present a manager certificate but have since been issued a worker certificate."""

    def __init__(self, reader: StoreReader) -> None:
        self._reader = reader

    def __call__(self, node_id: str) -> bool:
        """Returns whether the node's latest certificate has the worker role."""
        node = self._reader.get(Node, node_id)
        return node is not None and node.certificate.role == NodeRole.NODE_ROLE_WORKER

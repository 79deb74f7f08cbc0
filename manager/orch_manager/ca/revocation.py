"""Revokes the certificates of removed users and nodes, demoted managers, and retired roots.

There is no certificate revocation list. Instead, managers list the valid certificates of users, keep the IDs of removed
nodes until their certificates expire, and check the role in each node's latest certificate
(`orch_rpc.authorization.ServerPolicy`).
"""

import asyncio
from typing import Final

from orch_consensus.errors import ConsensusError
from orch_manager.ca import roots
from orch_manager.clock import Clock
from orch_manager.errors import explain
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_proto.objects_pb2 import Cluster, Node, RemovedNode
from orch_proto.specs_pb2 import NodeRole
from orch_rpc.callers import Caller, CallerKind
from orch_rpc.errors import Denial, Unauthenticated, Unavailable
from orch_rpc.identity import REJOIN

_CATCH_UP_S: Final = 2.0


class CertificateCheck:
    """Checks that a caller's certificate has not been revoked.

    The certificate must come from a trusted root CA, and a user's certificate must also be listed in the Cluster
    object. The lookups are cached, so the check is fast enough to run on every message.

    Args:
        store: the cluster state.
        clock: the time source.
    """

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._cluster: Cluster | None = None
        self._issuers: set[str] = set()
        self._expiry_unix_ms: dict[tuple[str, str], int] = {}

    def refusal_reason(self, caller: Caller) -> str:
        """Returns why the caller's certificate is revoked or expired, or "" if it is valid or the caller has none."""
        if not caller.serial:
            return ""
        cluster = self._refresh()
        if caller.is_node and (cluster is None or cluster.root_ca.HasField("rotation")):
            # During a root rotation, a node that missed the response to its renewal needs its old certificate to retry.
            return ""
        if caller.issuer_key_id and caller.issuer_key_id not in self._issuers:
            return "its certificate was revoked by a root CA rotation"
        if caller.is_node:
            return ""
        expiry_unix_ms = self._expiry_unix_ms.get((caller.id, caller.serial))
        if expiry_unix_ms is None:
            return "its certificate was revoked, has expired, or is newer than a restored backup"
        return "its certificate has expired" if expiry_unix_ms < self._clock.unix_ms() else ""

    def is_revoked_user(self, caller: Caller) -> bool:
        """Returns whether the caller is a user whose certificate is not valid."""
        return caller.kind is CallerKind.USER and bool(self.refusal_reason(caller))

    def check(self, caller: Caller) -> None:
        """Raises `Unauthenticated` if the caller's certificate is not valid."""
        if reason := self.refusal_reason(caller):
            advice = REJOIN if caller.is_node else "ask an admin for a new one: orch user create"
            raise Unauthenticated(f"cannot accept calls from {caller}", reason, advice, denial=Denial.REVOKED)

    async def admit(self, caller: Caller) -> None:
        """Checks a caller's certificate, and catches up with the leader before rejecting it.

        The certificate may have been issued so recently that this manager's copy of the state does not list it yet.

        Raises:
            Unauthenticated: the certificate is not valid.
            Unavailable: this manager does not know the certificate, and has no quorum.
        """
        if not self.refusal_reason(caller):
            return
        try:
            async with asyncio.timeout(_CATCH_UP_S):
                await self._store.read_barrier()
        except (TimeoutError, ConsensusError) as error:
            reason, advice = "cannot reach a leader", "try another manager"
            if (problem := self._store.datastore.status().problem) is not None:
                reason, advice = explain(problem, caller)
            reason = f"this manager does not know its certificate, and {reason}"
            raise Unavailable(f"cannot accept calls from {caller}", reason, advice) from error
        self.check(caller)

    def _refresh(self) -> Cluster | None:
        clusters = self._store.all(Cluster)
        # Stored objects are never modified in place, so comparing identities detects every change.
        if clusters and clusters[0] is not self._cluster:
            cluster = self._cluster = clusters[0]
            self._issuers = roots.trusted_key_ids(cluster.root_ca)
            self._expiry_unix_ms = {
                (user.name, each.serial): each.not_after_unix_ms for user in cluster.users for each in user.certificates
            }
        return self._cluster


def revoke_node(transaction: Transaction, node: Node) -> None:
    """Revokes a node's certificates by listing the node as removed until they expire.

    Call this in the transaction that removes the node.
    """
    if (expiry_ms := roots.expiry_ms(node)) <= transaction.now_unix_ms:
        return
    for cluster in transaction.all(Cluster):
        edited = transaction.edit(Cluster, cluster.id)
        edited.removed_nodes.append(RemovedNode(node_id=node.id, not_after_unix_ms=expiry_ms))
        transaction.update(edited)


class RemovedNodes:
    """A callable that tells whether a node ID belongs to a node that was removed from the cluster.

    The IDs are cached, so the check is fast enough to run on every call.
    """

    def __init__(self, reader: StoreReader) -> None:
        self._reader = reader
        self._version = -1
        self._ids: frozenset[str] = frozenset()

    def __call__(self, node_id: str) -> bool:
        """Returns whether this node was removed."""
        clusters = self._reader.all(Cluster)
        if clusters and clusters[0].meta.version_index != self._version:
            self._version = clusters[0].meta.version_index
            self._ids = frozenset(removed_node.node_id for removed_node in clusters[0].removed_nodes)
        return node_id in self._ids


class DemotedManagers:
    """A callable that tells whether a node has been demoted, so that its old manager certificate can be rejected."""

    def __init__(self, reader: StoreReader) -> None:
        self._reader = reader

    def __call__(self, node_id: str) -> bool:
        """Returns whether the node's latest certificate has the worker role."""
        node = self._reader.get(Node, node_id)
        return node is not None and node.certificate.role == NodeRole.NODE_ROLE_WORKER

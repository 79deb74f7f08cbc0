"""Marks outdated node certificates for renewal and advances root CA rotation (SwarmKit: ca/reconciler.go)."""
# ruff: noqa: ARG002 - every loop has the same methods

from __future__ import annotations

from orch_manager.ca import roots
from orch_manager.store.schema import Kind, StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.enums import enum_word
from orch_proto.ca_pb2 import RootPhase
from orch_proto.objects_pb2 import Cluster, IssuanceState, Node
from orch_support import loggers

_log = loggers.get("ca")


class CertificateRotation:
    """The control loop for certificates.

    It requests a renewal by updating the Node object, which the agent receives.
    """

    def __init__(self) -> None:
        self._dirty = False

    def reset(self, reader: StoreReader) -> None:
        """Schedules a check of every node."""
        self._dirty = True

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Schedules a check when the CA, a role or a certificate changes."""
        if kind is Cluster:
            changed = not isinstance(old, Cluster) or not isinstance(new, Cluster) or old.root_ca != new.root_ca
            self._dirty = self._dirty or changed
        elif kind is Node:
            unchanged = (
                isinstance(old, Node)
                and isinstance(new, Node)
                and old.certificate == new.certificate
                and roots.certificate_role(old) == roots.certificate_role(new)
            )
            self._dirty = self._dirty or not unchanged

    def has_work(self) -> bool:
        """Returns whether a check is due."""
        return self._dirty

    def step(self, transaction: Transaction) -> int | None:
        """Marks outdated certificates, advances the rotation once none are left, and expires revocations."""
        was_dirty, self._dirty = self._dirty, False
        due_ms: int | None = None
        for cluster in transaction.all(Cluster):
            if was_dirty and cluster.root_ca.key_pem:
                self._check_nodes(transaction, cluster)
            due_ms = self._expire_revocations(transaction, transaction.get(Cluster, cluster.id) or cluster)
        return due_ms

    def _check_nodes(self, transaction: Transaction, cluster: Cluster) -> None:
        desired = roots.certificate_target(cluster.root_ca)
        complete = True
        for node in transaction.all(Node):
            if desired.is_met_by(node):
                continue
            complete = False
            if node.certificate.state == IssuanceState.ISSUANCE_STATE_ROTATE:
                continue
            if not transaction.can_stage(Node, node.id):
                self._dirty = True
                return
            edited = copy_of(node)
            edited.certificate.state = IssuanceState.ISSUANCE_STATE_ROTATE
            transaction.stage(edited)
            _log.info("certificate.renewal_requested", node=node.id)
        phase = roots.phase_of(cluster.root_ca)
        if not complete or phase == RootPhase.ROOT_PHASE_STEADY:
            return
        self._dirty = True  # for the next phase, or for this one if the transaction is full
        if transaction.can_stage(Cluster, cluster.id):
            edited_cluster = copy_of(cluster)
            edited_cluster.root_ca.CopyFrom(roots.next_phase(cluster.root_ca))
            transaction.stage(edited_cluster)
            ended = enum_word(RootPhase, phase)
            _log.info("ca.rotation_advanced", cluster=cluster.id, ended=ended)

    @staticmethod
    def _expire_revocations(transaction: Transaction, cluster: Cluster) -> int | None:
        """Drops the revocations of expired certificates. Returns when the next one expires."""
        retained = [
            removed_node
            for removed_node in cluster.removed_nodes
            if removed_node.not_after_unix_ms > transaction.now_unix_ms
        ]
        if len(retained) != len(cluster.removed_nodes) and transaction.can_stage(Cluster, cluster.id):
            edited = copy_of(cluster)
            del edited.removed_nodes[:]
            edited.removed_nodes.extend(retained)
            transaction.stage(edited)
        return min((item.not_after_unix_ms for item in retained), default=None)

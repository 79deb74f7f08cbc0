"""The logic of the cluster CA, as functions of Cluster and Node objects: signing, join tokens and root rotation.

A rotation from root R to root N starts in the steady phase and passes through two more. Each of the two ends when every
node has renewed its certificate.

- steady: RootCa has R. Join tokens pin R, and nodes trust R.
- renewing: RootCa.rotation has N. N signs certificates and is cross-signed by R, so nodes that know only R accept
  them. Nodes renew and trust both roots.
- dropping: RootCa has N, and new join tokens pin N. User certificates that R signed are revoked. Nodes renew again
  and trust only N.

All nodes accept each other's certificates throughout, so they can reconnect at any time.
"""

from dataclasses import dataclass

from orch_model.access.certificate_roles import CertificateRole
from orch_proto import defaults
from orch_proto.ca_pb2 import RootPhase
from orch_proto.objects_pb2 import Cluster, IssuanceState, Node, NodeCertificate, RootCa, RootRotation
from orch_proto.specs_pb2 import NodeRole
from orch_rpc.certificates import Authority, Subject, bundle_digest, digest, facts, join_bundle, new_authority
from orch_rpc.errors import FailedPrecondition
from orch_rpc.tokens import JoinToken, new_secret


def phase_of(root_ca: RootCa) -> RootPhase.ValueType:
    """Returns the current phase of root CA rotation."""
    if not root_ca.HasField("rotation"):
        return RootPhase.ROOT_PHASE_STEADY
    return RootPhase.ROOT_PHASE_DROPPING if root_ca.rotation.dropping else RootPhase.ROOT_PHASE_RENEWING


def signing_authority(root_ca: RootCa) -> Authority:
    """Returns the root that currently signs certificates.

    Raises:
        FailedPrecondition: the cluster has no CA.
    """
    if not root_ca.key_pem:
        raise FailedPrecondition(
            "cannot issue a certificate", "the cluster has no certificate authority", "recreate the cluster"
        )
    rotation = root_ca.rotation
    if phase_of(root_ca) == RootPhase.ROOT_PHASE_RENEWING:
        return Authority(rotation.new_certificate_pem, rotation.new_key_pem, rotation.cross_signed_pem)
    return Authority(root_ca.certificate_pem, root_ca.key_pem)


def trusted_roots(root_ca: RootCa) -> bytes:
    """Returns the PEM bundle that nodes should trust. The root pinned by join tokens comes first."""
    if phase_of(root_ca) == RootPhase.ROOT_PHASE_RENEWING:
        return join_bundle([root_ca.certificate_pem, root_ca.rotation.new_certificate_pem])
    return join_bundle([root_ca.certificate_pem])


def trusted_key_ids(root_ca: RootCa) -> set[str]:
    """Returns the key IDs of the currently trusted root CAs, for comparison with `CertificateInfo.issuer_key_id`."""
    if not root_ca.key_pem:
        return set()
    return {Authority(root_ca.certificate_pem, root_ca.key_pem).key_id, signing_authority(root_ca).key_id}


def start_rotation(root_ca: RootCa, cluster_id: str, now_unix_ms: int) -> RootRotation:
    """Creates a new root and returns the initial state of the rotation.

    Raises:
        FailedPrecondition: a rotation is already in progress.
    """
    if phase_of(root_ca) != RootPhase.ROOT_PHASE_STEADY:
        raise FailedPrecondition(
            "cannot rotate the root certificate", "a rotation is under way", "check its progress with orch cluster ca"
        )
    current = signing_authority(root_ca)
    new = new_authority(cluster_id, now_unix_ms=now_unix_ms)
    return RootRotation(
        new_certificate_pem=new.certificate_pem,
        new_key_pem=new.key_pem,
        cross_signed_pem=current.cross_sign(new),
        started_at_unix_ms=now_unix_ms,
    )


def next_phase(root_ca: RootCa) -> RootCa:
    """Returns a copy of the CA advanced to the next rotation phase. A steady CA is unchanged."""
    after = RootCa()
    after.CopyFrom(root_ca)
    phase = phase_of(root_ca)
    if phase == RootPhase.ROOT_PHASE_RENEWING:
        after.certificate_pem = root_ca.rotation.new_certificate_pem
        after.key_pem = root_ca.rotation.new_key_pem
        after.certificate_digest = digest(after.certificate_pem)
        after.rotation.CopyFrom(RootRotation(started_at_unix_ms=root_ca.rotation.started_at_unix_ms, dropping=True))
        # A join token is the root's public digest plus a secret. Without new secrets, anyone who knows an old token
        # could derive the new one.
        rotate_tokens(after, worker=True, manager=True)
    elif phase == RootPhase.ROOT_PHASE_DROPPING:
        after.ClearField("rotation")
    return after


# ---- nodes -------------------------------------------------------------------------------------------


def certificate_role(node: Node) -> NodeRole.ValueType:
    """Returns the role for a node's next certificate.

    A promoted node gets a manager certificate immediately, because it needs one to join Raft. A demoted node keeps its
    manager certificate until it has left Raft (`Node.role`), because it also needs one to leave.
    """
    if NodeRole.NODE_ROLE_MANAGER in (node.spec.desired_role, node.role):
        return NodeRole.NODE_ROLE_MANAGER
    return NodeRole.NODE_ROLE_WORKER


@dataclass(frozen=True, slots=True)
class CertificateTarget:
    """The issuer and trust bundle that every node's certificate should have. A node that differs must renew."""

    #: The ID of the current signing key.
    issuer_key_id: str
    #: The digest of the current trust bundle.
    roots_digest: str

    def is_met_by(self, node: Node) -> bool:
        """Returns whether a node's certificate has this issuer and trust bundle, and the right role for the node."""
        certificate = node.certificate
        return (
            certificate.issuer_key_id == self.issuer_key_id
            and certificate.roots_digest == self.roots_digest
            and certificate.role == certificate_role(node)
        )


def certificate_target(root_ca: RootCa) -> CertificateTarget:
    """Returns the issuer and trust bundle that node certificates should have in the current rotation phase."""
    return CertificateTarget(signing_authority(root_ca).key_id, bundle_digest(trusted_roots(root_ca)))


def expiry_ms(node: Node) -> int:
    """Returns the Unix time in milliseconds by which every certificate ever issued to a node will have expired."""
    return max(node.certificate.not_after_unix_ms, node.certificate.last_expiry_unix_ms)


def issue_to_node(cluster: Cluster, node: Node, request_pem: bytes, now_unix_ms: int) -> NodeCertificate:
    """Signs a node's certificate request, and returns the value to store in `Node.certificate`.

    Raises:
        InvalidArgument: the request is not valid.
        FailedPrecondition: the cluster has no CA.
    """
    authority = signing_authority(cluster.root_ca)
    role = certificate_role(node)
    manager = role == NodeRole.NODE_ROLE_MANAGER
    subject = Subject(node.id, CertificateRole.MANAGER if manager else CertificateRole.WORKER, cluster.id)
    lifetime_ms = cluster.spec.ca.node_certificate_lifetime_ms or defaults.NODE_CERTIFICATE_LIFETIME_MS
    lifetime_ms = max(lifetime_ms, defaults.NODE_CERTIFICATE_MIN_LIFETIME_MS)
    issued = authority.issue(request_pem, subject, lifetime_ms=lifetime_ms, now_unix_ms=now_unix_ms)
    details = facts(issued)
    return NodeCertificate(
        role=role,
        csr_pem=request_pem,
        state=IssuanceState.ISSUANCE_STATE_ISSUED,
        certificate_pem=issued,
        not_after_unix_ms=details.not_after_unix_ms,
        last_expiry_unix_ms=max(details.not_after_unix_ms, expiry_ms(node)),
        issuer_key_id=details.issuer_key_id,
        roots_digest=bundle_digest(trusted_roots(cluster.root_ca)),
    )


# ---- tokens ------------------------------------------------------------------------------------------


def token_text(root_ca: RootCa, secret: str) -> str:
    """Returns the text of a join token, which combines the root certificate's digest with the given secret."""
    return JoinToken(digest(root_ca.certificate_pem), secret).to_text()


def rotate_tokens(root_ca: RootCa, *, worker: bool, manager: bool) -> None:
    """Replaces the secrets of the selected join tokens."""
    if worker:
        root_ca.join_tokens.worker = new_secret()
    if manager:
        root_ca.join_tokens.manager = new_secret()

"""Creates the root CA, the join tokens and the first manager's certificate for a new cluster."""

from __future__ import annotations

from dataclasses import dataclass

from orch_proto import defaults
from orch_proto.objects_pb2 import IssuanceState, JoinTokens, NodeCertificate, RootCa
from orch_proto.specs_pb2 import NodeRole
from orch_rpc.certificates import CertificateRole, Subject, bundle_digest, digest, new_authority, new_key, new_request
from orch_rpc.identity import Identity
from orch_rpc.tokens import JoinToken, new_secret


@dataclass(frozen=True, slots=True)
class ClusterTrust:
    """The credentials of a new cluster."""

    #: Stored in the Cluster object. Includes the root CA's private key.
    root_ca: RootCa
    #: Stored in the first manager's Node object.
    node_certificate: NodeCertificate
    #: Stored on the first manager's disk.
    identity: Identity

    def __repr__(self) -> str:
        return f"ClusterTrust({self.identity.name})"

    @property
    def worker_token(self) -> str:
        """The join token for workers."""
        return JoinToken(self.root_ca.certificate_digest, self.root_ca.join_tokens.worker).to_text()

    @property
    def manager_token(self) -> str:
        """The join token for managers."""
        return JoinToken(self.root_ca.certificate_digest, self.root_ca.join_tokens.manager).to_text()


def bootstrap_trust(cluster_id: str, node_id: str, *, now_unix_ms: int, lifetime_ms: int = 0) -> ClusterTrust:
    """Creates a cluster's root CA and join tokens, and the first manager's identity.

    Args:
        cluster_id: the ID of the new cluster.
        node_id: the ID of its first manager.
        now_unix_ms: the current time.
        lifetime_ms: the lifetime of the manager's certificate, or 0 for the default.
    """
    authority = new_authority(cluster_id, now_unix_ms=now_unix_ms)
    key = new_key()
    request = new_request(key)
    certificate = authority.issue(
        request,
        Subject(node_id, CertificateRole.MANAGER, cluster_id),
        lifetime_ms=max(
            lifetime_ms or defaults.NODE_CERTIFICATE_LIFETIME_MS, defaults.NODE_CERTIFICATE_MIN_LIFETIME_MS
        ),
        now_unix_ms=now_unix_ms,
    )
    identity = Identity(certificate, key, authority.certificate_pem)
    return ClusterTrust(
        root_ca=RootCa(
            certificate_pem=authority.certificate_pem,
            key_pem=authority.key_pem,
            certificate_digest=digest(authority.certificate_pem),
            join_tokens=JoinTokens(worker=new_secret(), manager=new_secret()),
        ),
        node_certificate=NodeCertificate(
            role=NodeRole.NODE_ROLE_MANAGER,
            csr_pem=request,
            state=IssuanceState.ISSUANCE_STATE_ISSUED,
            certificate_pem=certificate,
            common_name=node_id,
            not_after_unix_ms=identity.facts.not_after_unix_ms,
            issuer_key_id=identity.facts.issuer_key_id,
            roots_digest=bundle_digest(authority.certificate_pem),
        ),
        identity=identity,
    )

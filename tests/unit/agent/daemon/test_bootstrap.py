"""The root CA, certificate and tokens of a new cluster."""

from orch_agent.daemon.bootstrap import create_trust
from orch_agent.host.membership import NodeMembership
from orch_rpc.certificates import CertificateRole, digest, is_issued_by
from orch_rpc.tokens import parse_token

FIRST_NODE = NodeMembership("node1", "cluster1", "10.0.0.1:2377", "0.0.0.0:2377", "10.0.0.1", ("10.0.0.1:2377",))


def test_first_node_has_a_manager_certificate() -> None:
    """The first node's certificate has the manager role and is signed by the root CA in the Cluster object."""
    trust = create_trust(FIRST_NODE.cluster_id, FIRST_NODE.node_id)
    assert trust.identity.role is CertificateRole.MANAGER
    assert (trust.identity.name, trust.identity.cluster_id) == ("node1", "cluster1")
    assert is_issued_by(trust.identity.certificate_pem, [trust.root_ca.certificate_pem])


def test_first_token_pins_the_root_and_admits_workers() -> None:
    """The token that init prints contains the root's digest and the worker secret, not the manager secret."""
    trust = create_trust(FIRST_NODE.cluster_id, FIRST_NODE.node_id)
    token = parse_token(trust.worker_token)
    assert token.root_digest == digest(trust.root_ca.certificate_pem)
    assert token.secret == trust.root_ca.join_tokens.worker != trust.root_ca.join_tokens.manager


def test_repr_contains_no_secrets() -> None:
    """Log lines and tracebacks that show the trust material reveal no key or token."""
    trust = create_trust(FIRST_NODE.cluster_id, FIRST_NODE.node_id)
    shown = repr(trust)
    assert trust.root_ca.join_tokens.worker not in shown
    assert b"PRIVATE" not in shown.encode()

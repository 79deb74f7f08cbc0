"""Bootstraps a new cluster: its root CA, its join tokens, and the initial Cluster and Node objects."""

import ipaddress
import secrets
from dataclasses import dataclass
from typing import override

from orch_agent.host.description import describe_node
from orch_agent.host.membership import NodeMembership
from orch_model.access.certificate_roles import CertificateRole
from orch_model.cluster_settings import cluster_problems
from orch_proto import daemon_pb2 as daemon
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto import specs_pb2 as specs
from orch_proto import types_pb2 as types
from orch_rpc.certificates import Subject, digest, new_authority, new_key, new_request
from orch_rpc.errors import InvalidArgument
from orch_rpc.identity import Identity
from orch_rpc.tokens import JoinToken, new_secret
from orch_support.clock import now_unix_ms


def _check_pools(network: specs.NetworkDefaults) -> None:
    """Raises InvalidArgument unless every address pool is valid and can hold at least one subnet."""
    length = network.subnet_prefix_length or defaults.SUBNET_PREFIX_LENGTH
    what = "cannot allocate subnets from the address pools"
    if not 8 <= length <= 29:
        raise InvalidArgument(what, f"the subnet length /{length} is out of range", "use a length from 8 to 29")
    for text in network.address_pools:
        try:
            pool = ipaddress.ip_network(text)
        except ValueError as error:
            raise InvalidArgument(
                what, f"'{text}' is not a valid pool: {error}", "use CIDR notation, such as 10.0.0.0/8 or fd00:5::/48"
            ) from error
        prefix_length = length if pool.version == 4 else defaults.SUBNET_PREFIX_LENGTH_IPV6
        if pool.prefixlen > prefix_length:
            raise InvalidArgument(what, f"{pool} is too small for a /{prefix_length} subnet", "use a larger pool")


def initial_objects(
    membership: NodeMembership, hostname: str, request: daemon.InitClusterRequest, trust: FirstNodeTrust
) -> objects.StoreChanges:
    """Returns a cluster's first transaction: the Cluster object with defaults applied, and the first Node.

    Raises:
        InvalidArgument: a setting is not valid, or an address pool is not usable.
    """
    if problem := next(cluster_problems(request.spec), ""):
        raise InvalidArgument("cannot create a cluster", problem)
    _check_pools(request.spec.network)
    spec = specs.ClusterSpec()
    spec.CopyFrom(request.spec)
    spec.annotations.name = spec.annotations.name or "default"
    if not spec.dispatcher.heartbeat_period_ms:
        spec.dispatcher.heartbeat_period_ms = defaults.HEARTBEAT_PERIOD_MS
    if not spec.orchestration.HasField("task_history_limit"):
        spec.orchestration.task_history_limit = defaults.TASK_HISTORY
    has_ipv4_pool = any(":" not in pool for pool in spec.network.address_pools)
    if not has_ipv4_pool:
        spec.network.address_pools.append(defaults.ADDRESS_POOL)
    if not spec.network.subnet_prefix_length:
        spec.network.subnet_prefix_length = defaults.SUBNET_PREFIX_LENGTH
    cluster = objects.Cluster(id=membership.cluster_id, spec=spec, root_ca=trust.root_ca)
    cluster.event_key = secrets.token_bytes(32)
    node = objects.Node(
        id=membership.node_id,
        spec=specs.NodeSpec(
            annotations=types.Annotations(name=hostname),
            desired_role=specs.NODE_ROLE_MANAGER,
            availability=request.availability or specs.NODE_AVAILABILITY_ACTIVE,
        ),
        role=specs.NODE_ROLE_MANAGER,
        description=describe_node(hostname, membership.data_path_address),
        status=objects.NodeStatus(
            state=objects.NODE_STATE_UNKNOWN, message="has not connected yet", address=membership.host
        ),
        certificate=trust.node_certificate,
        manager=objects.ManagerStatus(
            raft_id=1,
            address=membership.advertise_address,
            leader=True,
            reachability=objects.REACHABILITY_REACHABLE,
        ),
    )
    return objects.StoreChanges(
        changes=[
            objects.StoreChange(action=objects.CHANGE_ACTION_CREATE, object=objects.Object(cluster=cluster)),
            objects.StoreChange(action=objects.CHANGE_ACTION_CREATE, object=objects.Object(node=node)),
        ],
        proposed_at_unix_ms=now_unix_ms(),
        reason="cluster init",
    )


@dataclass(frozen=True, slots=True)
class FirstNodeTrust:
    """The root CA, node certificate and worker join token that are generated when a cluster is created."""

    #: The root CA for the Cluster object, including its private key.
    root_ca: objects.RootCa
    #: The first node's identity.
    identity: Identity
    #: The join token for workers.
    worker_token: str

    @override
    def __repr__(self) -> str:
        return f"FirstNodeTrust({self.identity!r})"

    @property
    def node_certificate(self) -> objects.NodeCertificate:
        """The first node's certificate, in the form in which it is stored in the Node object."""
        facts = self.identity.facts
        return objects.NodeCertificate(
            role=specs.NODE_ROLE_MANAGER,
            state=objects.ISSUANCE_STATE_ISSUED,
            certificate_pem=self.identity.certificate_pem,
            not_after_unix_ms=facts.not_after_unix_ms,
            issuer_key_id=facts.issuer_key_id,
            roots_digest=self.identity.roots_digest,
        )


def create_trust(cluster_id: str, node_id: str) -> FirstNodeTrust:
    """Generates a new cluster's root CA and join tokens, and issues the first node's certificate.

    Blocks for a few milliseconds.
    """
    now = now_unix_ms()
    authority = new_authority(cluster_id, now_unix_ms=now)
    key = new_key()
    subject = Subject(node_id, CertificateRole.MANAGER, cluster_id)
    certificate = authority.issue(
        new_request(key, node_id),
        subject,
        lifetime_ms=defaults.NODE_CERTIFICATE_LIFETIME_MS,
        now_unix_ms=now,
    )
    root_digest = digest(authority.certificate_pem)
    tokens = objects.JoinTokens(worker=new_secret(), manager=new_secret())
    root_ca = objects.RootCa(
        certificate_pem=authority.certificate_pem,
        key_pem=authority.key_pem,
        certificate_digest=root_digest,
        join_tokens=tokens,
    )
    token = JoinToken(root_digest, tokens.worker).to_text()
    return FirstNodeTrust(root_ca, Identity(certificate, key, authority.certificate_pem), token)

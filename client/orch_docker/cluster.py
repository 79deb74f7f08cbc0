"""Converts the cluster and its settings to and from the JSON of Docker's ``/swarm`` endpoints."""

from base64 import b64encode
from typing import Final

from orch_docker.documents import Document, Json, object_header
from orch_docker.fields import NS_PER_MS
from orch_proto import defaults
from orch_proto.objects_pb2 import Cluster
from orch_proto.specs_pb2 import ClusterSpec

#: orch's Raft settings in Docker's format. They cannot be changed. A tick is the interval between two Raft heartbeats.
_RAFT: Final = {
    "SnapshotInterval": defaults.SNAPSHOT_INTERVAL_ENTRIES,
    "KeepOldSnapshots": 0,
    "LogEntriesForSlowFollowers": defaults.KEEP_ENTRIES,
    "ElectionTick": defaults.RAFT_ELECTION_MS // defaults.RAFT_HEARTBEAT_MS,
    "HeartbeatTick": 1,
}


def tls_info(cluster: Cluster) -> Json:
    """Returns Docker's ``TLSInfo`` object, with the certificate, subject and public key of the cluster's root CA."""
    root = cluster.root_ca
    return {
        "TrustRoot": root.certificate_pem.decode(),
        "CertIssuerSubject": b64encode(root.summary.subject_der).decode(),
        "CertIssuerPublicKey": b64encode(root.summary.public_key_der).decode(),
    }


def cluster_document(cluster: Cluster) -> Json:
    """Returns the cluster as ``GET /swarm`` shows it, without the join tokens."""
    spec = cluster.spec
    heartbeat_ms = spec.dispatcher.heartbeat_period_ms or defaults.HEARTBEAT_PERIOD_MS
    lifetime_ms = spec.ca.node_certificate_lifetime_ms or defaults.NODE_CERTIFICATE_LIFETIME_MS
    return {
        **object_header(cluster.id, cluster.meta),
        "Spec": {
            "Name": spec.annotations.name,
            "Labels": dict(spec.annotations.labels),
            "Orchestration": {"TaskHistoryRetentionLimit": spec.orchestration.task_history_limit},
            "Raft": _RAFT,
            "Dispatcher": {"HeartbeatPeriod": heartbeat_ms * NS_PER_MS},
            "CAConfig": {"NodeCertExpiry": lifetime_ms * NS_PER_MS, "ForceRotate": spec.ca.force_rotate},
            "TaskDefaults": {},
            "EncryptionConfig": {"AutoLockManagers": spec.autolock},
        },
        "TLSInfo": tls_info(cluster),
        "RootRotationInProgress": cluster.root_ca.summary.rotating,
        "DefaultAddrPool": list(spec.network.address_pools),
        "SubnetSize": spec.network.subnet_prefix_length,
        "DataPathPort": spec.network.data_path_port or defaults.DATA_PATH_PORT,
    }


def read_cluster_spec(document: Document, stored: ClusterSpec) -> ClusterSpec:
    """Returns a copy of the `stored` cluster spec, updated with the settings in a Docker swarm spec.

    Settings that the request omits are kept. Autolock is not read here, because a separate API call changes it.

    Raises:
        InvalidDocumentError: A setting is not valid or not supported.
    """
    _refuse_unsupported(document, stored.annotations.name)
    spec = ClusterSpec()
    spec.CopyFrom(stored)
    if "Labels" in document:
        spec.annotations.labels.clear()
        spec.annotations.labels.update(document.mapping("Labels"))
    orchestration = document.child("Orchestration")
    ca = document.child("CAConfig")
    if "TaskHistoryRetentionLimit" in orchestration:
        limit = orchestration.integer("TaskHistoryRetentionLimit", -(2**63))
        spec.orchestration.task_history_limit = limit
    period_ms = _duration_ms(document.child("Dispatcher"), "HeartbeatPeriod")
    spec.dispatcher.heartbeat_period_ms = period_ms or stored.dispatcher.heartbeat_period_ms
    spec.ca.node_certificate_lifetime_ms = _duration_ms(ca, "NodeCertExpiry") or stored.ca.node_certificate_lifetime_ms
    spec.ca.force_rotate = ca.integer("ForceRotate") or stored.ca.force_rotate
    return spec


def _duration_ms(document: Document, key: str) -> int:
    return -(-document.integer(key) // NS_PER_MS)  # Round up, because a result of 0 would mean "no change".


def _refuse_unsupported(document: Document, name: str) -> None:
    if document.text("Name") not in {"", "default", name}:
        raise document.error("Name", "the cluster can be renamed only with `orch cluster update --name`")
    raft = document.child("Raft")
    ca = document.child("CAConfig")
    for key, fixed in _RAFT.items():
        if raft.integer(key) not in {0, fixed}:
            raise raft.error(key, f"it is always {fixed} in orch; leave it out")
    if ca.children("ExternalCAs") or ca.text("SigningCACert") or ca.text("SigningCAKey"):
        raise document.error("CAConfig", "orch creates its own root CA; leave out external CAs, certificates and keys")
    if document.child("TaskDefaults").child("LogDriver").raw:
        raise document.error("TaskDefaults", "orch has no cluster-wide log driver; set it for each service")

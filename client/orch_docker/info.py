"""Builds the JSON of ``docker info``, which describes the local node and its cluster."""

import platform
import time
from contextlib import suppress
from typing import Final

from orch_docker.cluster import cluster_document
from orch_docker.documents import Json, timestamp
from orch_docker.nodes import PLUGINS, description_document, engine_version
from orch_model.enums import enum_word
from orch_model.nodes import missing_manager_reason
from orch_proto.control_pb2 import ClusterInfoResponse
from orch_proto.daemon_pb2 import MembershipState, NodeInfoResponse
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER

_LIMITS: Final = ("MemoryLimit", "SwapLimit", "CpuCfsPeriod", "CpuCfsQuota", "CPUShares", "CPUSet", "PidsLimit")
#: The fields of ``/info`` that describe parts of dockerd which orch does not have.
_NOT_APPLICABLE: Final[Json] = {
    **dict.fromkeys(("Debug", "ExperimentalBuild", "KernelMemoryTCP", "OomKillDisable"), False),
    **dict.fromkeys(("BridgeNfIptables", "BridgeNfIp6tables"), False),
    **dict.fromkeys(("NFd", "NGoroutines", "NEventsListener"), 0),
    **dict.fromkeys(("HttpProxy", "HttpsProxy", "NoProxy", "Isolation", "InitBinary"), ""),
    **{key: {"ID": "", "Expected": ""} for key in ("ContainerdCommit", "RuncCommit", "InitCommit")},
    "DriverStatus": [],
    "CDISpecDirs": [],
    "RegistryConfig": {
        "InsecureRegistryCIDRs": [],
        "IndexConfigs": {},
        "Mirrors": [],
        "AllowNondistributableArtifactsCIDRs": None,
        "AllowNondistributableArtifactsHostnames": None,
    },
}
MANAGER_UNAVAILABLE: Final = "the manager on this node is not available"


def info_document(node: NodeInfoResponse) -> Json:
    """Returns the JSON of ``GET /info`` (``docker info``) for the local node.

    On a manager, the caller must add the result of `manager_fields` to the ``Swarm`` object.
    """
    swarm: Json = {
        "NodeID": node.node_id,
        "NodeAddr": node.advertise_address.rpartition(":")[0].strip("[]"),
        "LocalNodeState": membership_state(node),
        "ControlAvailable": False,
        "Error": node.error,
        "RemoteManagers": [{"NodeID": "", "Addr": address} for address in node.manager_addresses] or None,
    }
    host = node.host
    engine = host.description.engine
    description = description_document(host.description)
    release: dict[str, str] = {}
    with suppress(OSError):
        release = platform.freedesktop_os_release()
    document = {
        "ID": node.node_id or node.hostname,
        "Name": node.hostname,
        "ServerVersion": engine_version(node.version),
        "Containers": host.running_containers + host.paused_containers + host.stopped_containers,
        "ContainersRunning": host.running_containers,
        "ContainersPaused": host.paused_containers,
        "ContainersStopped": host.stopped_containers,
        "Images": host.images,
        "Driver": engine.storage_driver,
        "DockerRootDir": host.state_dir,
        "Plugins": {**PLUGINS, "Authorization": None},
        **dict.fromkeys((*_LIMITS, "IPv4Forwarding", "LiveRestoreEnabled"), True),
        "SystemTime": timestamp(time.time_ns()),
        "LoggingDriver": "json-file",
        "CgroupDriver": "cgroupfs",
        "CgroupVersion": "2" if engine.cgroup_version == "2" else "1",
        "KernelVersion": engine.kernel,
        "OperatingSystem": release.get("PRETTY_NAME", "Linux"),
        "OSVersion": release.get("VERSION_ID", ""),
        "OSType": "linux",
        "Architecture": description["Platform"]["Architecture"],
        "NCPU": host.description.resources.nano_cpus // 10**9,
        "MemTotal": host.description.resources.memory_bytes,
        "GenericResources": description["Resources"].get("GenericResources"),
        "IndexServerAddress": "https://index.docker.io/v1/",
        "Labels": [f"{name}={value}" for name, value in engine.labels.items()],
        "Runtimes": {"orch": {"path": "orch-runtime"}},
        "DefaultRuntime": "orch",
        "SecurityOptions": ["name=seccomp,profile=builtin"],
        "Swarm": swarm,
        "Warnings": [f"WARNING: {problem}" for problem in host.description.problems] or None,
    }
    return document | _NOT_APPLICABLE


def membership_state(node: NodeInfoResponse) -> str:
    """Returns a node's cluster membership state as Docker's ``LocalNodeState``, such as ``active``."""
    return enum_word(MembershipState, node.state)


def missing_manager_fields(node: NodeInfoResponse) -> Json:
    """Returns the fields to add to ``Swarm`` in ``docker info`` when no manager process answers on the local node.

    On a node with the manager role, they carry an error that explains why. On a worker, the result is empty.
    """
    if node.role != NODE_ROLE_MANAGER:
        return {}
    why, advice = missing_manager_reason(node)
    error = node.error if node.state == MembershipState.MEMBERSHIP_STATE_ERROR else f"{why}; {advice}"
    # ControlAvailable stays true. Otherwise `docker stack deploy` would stop at this response, and wrongly advise
    # `docker swarm init`.
    return {"ControlAvailable": True, "Error": f"{MANAGER_UNAVAILABLE}: {error}"}


def manager_fields(status: ClusterInfoResponse) -> Json:
    """Returns the fields that a manager adds to ``Swarm`` in ``docker info``, such as the managers and node count."""
    swarm: Json = {"ControlAvailable": True}
    if status.leader_node_id:
        # The manager is usable even while the node's agent is still reconnecting.
        swarm |= {"LocalNodeState": "active", "Error": ""}
    elif status.no_leader_reason:
        swarm["Error"] = f"the cluster has no leader: {status.no_leader_reason}; {status.no_leader_advice}"
    return swarm | {
        "RemoteManagers": [{"NodeID": member.node_id, "Addr": member.address} for member in status.members],
        "Nodes": sum(status.nodes_by_state.values()),
        "Managers": len(status.members),
        "Cluster": cluster_document(status.cluster),
        **({"Warnings": list(status.warnings)} if status.warnings else {}),
    }

"""Endpoints that describe the daemon. They also work without a cluster or a leader."""

from __future__ import annotations

import platform
import time
from contextlib import suppress
from typing import Final

from aiohttp import web

from orch_gateway.backend import Backend
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.swarm.settings import cluster_document
from orch_gateway.docker.versions import API_VERSION, MIN_API_VERSION
from orch_model.docker.documents import Json, timestamp
from orch_model.docker.nodes import PLUGINS, description_document
from orch_model.platforms import normal_architecture
from orch_proto.control_pb2 import ClusterInfoRequest
from orch_proto.daemon_pb2 import MembershipState, NodeInfoRequest, NodeInfoResponse
from orch_proto.version import VERSION
from orch_rpc.callers import UserRole
from orch_rpc.errors import OrchError, rpc_errors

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


async def ping(request: ApiRequest) -> web.Response:
    """Responds to the request with which clients negotiate the API version."""
    state = "active/manager"
    if not request.backend.is_manager:
        state = _state(await request.backend.node_info())
        state += "/worker" if state == "active" else ""
    return web.Response(text="OK", headers={"Cache-Control": "no-cache, no-store, must-revalidate", "Swarm": state})


async def version(_request: ApiRequest) -> web.Response:
    """Returns the versions of orch and of the API."""
    details = {
        "ApiVersion": API_VERSION,
        "MinAPIVersion": MIN_API_VERSION,
        "Os": "linux",
        "Arch": normal_architecture(platform.machine()),
        "KernelVersion": platform.release(),
        **dict.fromkeys(("GitCommit", "GoVersion", "BuildTime"), ""),
    }
    engine = {"Name": "Engine", "Version": VERSION, "Details": {**details, "Experimental": "false"}}
    return web.json_response({"Platform": {"Name": "orch"}, "Components": [engine], "Version": VERSION, **details})


async def info(request: ApiRequest) -> web.Response:
    """Describes the host and its place in the cluster."""
    node = await request.backend.daemon.NodeInfo(NodeInfoRequest(with_host=True))
    host, engine = node.host, node.host.description.engine
    description = description_document(host.description)
    release: dict[str, str] = {}
    with suppress(OSError):
        release = platform.freedesktop_os_release()
    document = {
        "ID": node.node_id or node.hostname,
        "Name": node.hostname,
        "ServerVersion": node.version,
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
        "Swarm": await _swarm_info(request.backend, node),
        "Warnings": [f"WARNING: {problem}" for problem in host.description.problems] or None,
    }
    return web.json_response(document | _NOT_APPLICABLE)


def _state(node: NodeInfoResponse) -> str:
    return MembershipState.Name(node.state).removeprefix("MEMBERSHIP_STATE_").lower()


async def _swarm_info(backend: Backend, node: NodeInfoResponse) -> Json:
    swarm: Json = {
        "NodeID": node.node_id,
        "NodeAddr": node.advertise_address.rpartition(":")[0].strip("[]"),
        "LocalNodeState": _state(node),
        "ControlAvailable": backend.is_manager,
        "Error": node.error,
        "RemoteManagers": [{"NodeID": "", "Addr": address} for address in node.manager_addresses] or None,
    }
    if not swarm["ControlAvailable"]:
        return swarm
    try:
        with rpc_errors("query the manager"):
            status = await backend.control.ClusterInfo(ClusterInfoRequest())
    except OrchError as error:
        return swarm | {"Error": str(error)}
    if status.leader_node_id:
        # The manager is usable even while the node's agent is still reconnecting.
        swarm |= {"LocalNodeState": "active", "Error": ""}
    return swarm | {
        "RemoteManagers": [{"NodeID": member.node_id, "Addr": member.address} for member in status.members],
        "Nodes": sum(status.nodes_by_state.values()),
        "Managers": len(status.members),
        "Cluster": cluster_document(status.cluster),
        **({"Warnings": list(status.warnings)} if status.warnings else {}),
    }


ROUTES: Final = (
    ApiRoute("GET", "/_ping", ping, UserRole.READ),
    ApiRoute("HEAD", "/_ping", ping, UserRole.READ),
    ApiRoute("GET", "/version", version, UserRole.READ),
    ApiRoute("GET", "/info", info, UserRole.READ),
)

"""Builds the description that a node reports to the leader: its name, platform, resources and kernel features."""

import os
import platform
from collections.abc import Iterable
from pathlib import Path

from orch_agent.host.cdi import Catalogue
from orch_agent.host.interfaces import host_addresses
from orch_agent.host.routes import host_routes, is_ipv6_only
from orch_images.host_platform import host_platform
from orch_kernel import KernelError
from orch_model.compatibility import AGENT_PROTOCOL_VERSION
from orch_model.host_check import check_address, check_system, read_host_files
from orch_model.network.features import WIREGUARD
from orch_network.host.features import node_features
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.version import VERSION
from orch_support import loggers

log = loggers.get("node")


def memory_total_bytes(meminfo: str) -> int:
    """Returns the total memory, given the contents of /proc/meminfo."""
    for line in meminfo.splitlines():
        if line.startswith("MemTotal:"):
            return int(line.split()[1]) * 1024
    raise ValueError("/proc/meminfo has no MemTotal line")


def cgroup_version() -> str:
    """Returns the host's cgroup layout: "1", "2" or "hybrid"."""
    if Path("/sys/fs/cgroup/cgroup.controllers").exists():
        return "2"
    return "hybrid" if Path("/sys/fs/cgroup/unified/cgroup.controllers").exists() else "1"


def _features(data_path_address: str) -> list[str]:
    """Returns the networking features that the node's kernel supports.

    A node without a data-path address, such as a rootless node behind NAT, reports none.
    """
    if not data_path_address:
        return []
    try:
        return node_features()
    except KernelError as error:
        log.warning("node.features_unknown", why=str(error))
        return []


def host_findings(data_path_address: str, *, is_rootless: bool) -> list[objects.HostFinding]:
    """Checks the host of a running node, and returns the findings for its description."""
    findings = list(check_system(read_host_files(), is_rootless=is_rootless))
    if data_path_address:
        advice = "on that node, choose one of its own with `orch node set-address --advertise-addr ADDRESS`"
        try:
            findings += check_address(data_path_address, [each.address for each in host_addresses()], advice)
        except KernelError as error:
            log.warning("node.address_check_failed", why=str(error))
    return [objects.HostFinding(**finding._asdict()) for finding in findings]


def describe_node(
    hostname: str,
    data_path_address: str,
    denied: Iterable[str] = (),
    data_path_key: bytes = b"",
    generic_resources: Iterable[types.GenericResource] = (),
    *,
    problems: Iterable[str] = (),
    web_ui_port: int = 0,
    route_problem: str = "",
    cdi: Catalogue | None = None,
) -> objects.NodeDescription:
    """Returns the description that this node reports to the leader, with its current resources and features.

    Args:
        hostname: the node's name.
        data_path_address: the address for overlay traffic. Empty if the node cannot carry any.
        denied: the privileges that the node refuses (`orch_model.access.privileges`).
        data_path_key: the public key for encrypted networks. Empty if the node cannot encrypt.
        generic_resources: the resources that the node offers besides CPU and memory.
        problems: the reasons why the node currently cannot start tasks.
        web_ui_port: the port on which the node serves the web UI if it is a manager, or 0.
        route_problem: the reason why the node cannot serve routes.
        cdi: the devices from the node's CDI specifications.
    """
    features = _features(data_path_address)
    return objects.NodeDescription(
        hostname=hostname,
        platform=types.Platform(os="linux", architecture=host_platform().architecture, variant=host_platform().variant),
        resources=types.Resources(
            nano_cpus=len(os.sched_getaffinity(0)) * 1_000_000_000,
            memory_bytes=memory_total_bytes(Path("/proc/meminfo").read_text(encoding="ascii")),
            generic=generic_resources,
        ),
        engine=objects.EngineDescription(
            version=VERSION,
            protocol_version=AGENT_PROTOCOL_VERSION,
            kernel=platform.release(),
            cgroup_version=cgroup_version(),
            storage_driver="overlay",
        ),
        data_path_address=data_path_address,
        problems=problems,
        denied_privileges=sorted(denied),
        features=[*features, WIREGUARD] if data_path_key else features,
        data_path_key=data_path_key,
        routes=host_routes(),
        is_ipv6_only=is_ipv6_only(),
        web_ui_port=web_ui_port,
        route_problem=route_problem,
        devices=cdi.devices if cdi else (),
        device_problems=cdi.problems if cdi else (),
    )

"""Describes a container's resources, privileges, mounts and networks in Docker's form. Performs no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from orch_docker.container_state import is_running
from orch_docker.documents import Json
from orch_docker.standalone import restart_policy_document
from orch_model.enums import enum_word
from orch_model.templates.placeholders import NodeFacts, container_id, expand
from orch_proto import defaults
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import MountType, PortProtocol

#: Settings that orch does not have or does not report, with Docker's zero values.
_UNSET: Final[Json] = {
    **dict.fromkeys(("Binds", "VolumesFrom", "Links", "DeviceRequests", "MemorySwappiness", "BlkioWeightDevice")),
    **dict.fromkeys(("BlkioDeviceReadBps", "BlkioDeviceWriteBps", "BlkioDeviceReadIOps", "BlkioDeviceWriteIOps")),
    **dict.fromkeys(("MaskedPaths", "ReadonlyPaths"), ()),
    **dict.fromkeys(("ContainerIDFile", "VolumeDriver", "Cgroup", "CgroupParent", "CpusetMems"), ""),
    **dict.fromkeys(("CpuRealtimePeriod", "CpuRealtimeRuntime", "CpuCount", "CpuPercent"), 0),
    **dict.fromkeys(("IOMaximumIOps", "IOMaximumBandwidth"), 0),
    **dict.fromkeys(("PublishAllPorts", "OomKillDisable"), False),
    "ConsoleSize": (0, 0),
}
#: Fields about Docker's default bridge and sandbox.
NO_BRIDGE: Final[Json] = {
    **dict.fromkeys(("Bridge", "SandboxID", "SandboxKey", "EndpointID", "MacAddress", "Gateway", "IPv6Gateway"), ""),
    **dict.fromkeys(("IPAddress", "GlobalIPv6Address", "LinkLocalIPv6Address"), ""),
    **dict.fromkeys(("IPPrefixLen", "GlobalIPv6PrefixLen", "LinkLocalIPv6PrefixLen"), 0),
    **dict.fromkeys(("SecondaryIPAddresses", "SecondaryIPv6Addresses")),
    "HairpinMode": False,
}


def network_mode(task: Task) -> str:
    """Returns ``HostConfig.NetworkMode``. Swarm reports ``bridge`` for tasks on overlay networks."""
    return task.spec.container.namespaces.network or "bridge"


def host_config(task: Task) -> Json:
    """Returns ``HostConfig``."""
    spec = task.spec.container
    security = {"seccomp": spec.privileges.seccomp, "apparmor": spec.privileges.apparmor}
    return {
        **_UNSET,
        **_resources(task),
        "LogConfig": {"Type": task.spec.log_driver.name or "json-file", "Config": dict(task.spec.log_driver.options)},
        "NetworkMode": network_mode(task),
        "PortBindings": port_bindings(task),
        "RestartPolicy": restart_policy_document(task.spec),
        "AutoRemove": task.spec.standalone.auto_remove,
        "CapAdd": list(spec.cap_add) or None,
        "CapDrop": list(spec.cap_drop) or None,
        "Dns": list(spec.dns.nameservers) or None,
        "DnsOptions": list(spec.dns.options) or None,
        "DnsSearch": list(spec.dns.search) or None,
        "ExtraHosts": [f"{host.hostname}:{host.address}" for host in spec.hosts] or None,
        "GroupAdd": list(spec.groups) or None,
        "CgroupnsMode": spec.namespaces.cgroup or "private",
        "IpcMode": spec.namespaces.ipc or "private",
        "PidMode": spec.namespaces.pid,
        "UTSMode": spec.namespaces.uts,
        "UsernsMode": spec.namespaces.user,
        "Privileged": spec.privileges.privileged,
        "ReadonlyRootfs": spec.read_only_root,
        "SecurityOpt": [f"{name}={value}" for name, value in security.items() if value] or None,
        "Sysctls": dict(spec.sysctls),
        "Runtime": "orch",
        "Isolation": "default",
        "Init": spec.init,
    }


def _resources(task: Task) -> Json:
    spec, limits = task.spec.container, task.spec.resources.limits
    devices = [
        {"PathOnHost": each.host_path, "PathInContainer": each.container_path, "CgroupPermissions": each.permissions}
        for each in spec.devices
    ]
    return {
        "NanoCpus": limits.nano_cpus,
        "CpuShares": limits.cpu_shares,
        "CpuPeriod": limits.cpu_period_us,
        "CpuQuota": limits.cpu_quota_us,
        "CpusetCpus": limits.cpuset,
        "Memory": limits.memory_bytes,
        "MemorySwap": limits.memory_swap_bytes,
        "MemoryReservation": task.spec.resources.reservations.memory_bytes,
        "OomScoreAdj": spec.oom_score_adj,
        "ShmSize": spec.shm_size_bytes or defaults.SHM_SIZE_BYTES,
        "PidsLimit": limits.pids or None,
        "BlkioWeight": limits.blkio_weight,
        "Devices": devices or None,
        "DeviceCgroupRules": list(spec.device_cgroup_rules) or None,
        "Ulimits": [{"Name": each.name, "Soft": each.soft, "Hard": each.hard} for each in spec.ulimits],
    }


def published_ports(task: Task) -> list[Json]:
    """Returns the ports that are published in host mode. Ingress ports belong to the service."""
    return [
        {
            "IP": port.host_ip or "0.0.0.0",  # noqa: S104 -- only displayed
            "PrivatePort": port.target_port,
            "PublicPort": port.published_port,
            "Type": enum_word(PortProtocol, port.protocol),
        }
        for port in task.status.ports
    ]


def port_bindings(task: Task) -> Json:
    """Returns the published ports by container port, such as ``80/tcp``."""
    bindings: Json = {}
    for port in published_ports(task):
        binding = {"HostIp": port["IP"], "HostPort": str(port["PublicPort"])}
        bindings.setdefault(f"{port['PrivatePort']}/{port['Type']}", []).append(binding)
    return bindings


def mount_points(task: Task, node: NodeFacts) -> list[Json]:
    """Returns ``Mounts``."""
    points = []
    for mount in task.spec.container.mounts:
        kind, source = enum_word(MountType, mount.type), expand(mount.source, task, node)
        point = {
            "Type": kind,
            "Source": source,
            "Destination": expand(mount.target, task, node),
            "Mode": "ro" if mount.read_only else "",
            "RW": not mount.read_only,
            "Propagation": (mount.bind.propagation or "rprivate") if kind == "bind" else "",
        }
        if kind == "volume":
            point |= {"Name": source, "Source": "", "Driver": mount.volume.driver.name or "local"}
        points.append(point)
    return points


def network_endpoints(task: Task, names: Mapping[str, str]) -> Json:
    """Returns ``NetworkSettings.Networks``, given the network names by ID."""
    endpoints = {}
    for attachment in task.networks:
        addresses = list(attachment.addresses) if is_running(task) else []
        ipv4, _, ipv4_prefix = next((each for each in addresses if ":" not in each), "").partition("/")
        ipv6, _, ipv6_prefix = next((each for each in addresses if ":" in each), "").partition("/")
        endpoints[names.get(attachment.network_id, attachment.network_id)] = {
            "IPAMConfig": {"IPv4Address": ipv4},
            "Links": None,
            "Aliases": list(attachment.aliases) or None,
            "DNSNames": [task.service_name, *attachment.aliases],
            "MacAddress": task.spec.container.mac_address,
            "NetworkID": attachment.network_id,
            "EndpointID": container_id(task) + attachment.network_id,
            "Gateway": "",
            "IPAddress": ipv4,
            "IPPrefixLen": int(ipv4_prefix or 0),
            "IPv6Gateway": "",
            "GlobalIPv6Address": ipv6,
            "GlobalIPv6PrefixLen": int(ipv6_prefix or 0),
            "DriverOpts": dict(attachment.driver_options) or None,
        }
    return endpoints

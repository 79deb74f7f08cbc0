"""Builds the ``HostConfig``, mounts and network settings in Docker's JSON for a container. Performs no I/O.

Docker accepts several notations for the same mount or option, and reports each setting as the client wrote it. A
standalone container therefore stores the client's original text in ``spellings``. That text is shown only if it still
agrees with the spec, so it cannot misrepresent what is actually running.
"""

import copy
import ipaddress
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

from orch_docker.container_state import is_running
from orch_docker.devices import device_request_document
from orch_docker.documents import Json, omit_empty
from orch_docker.fields import write_fields
from orch_docker.networks import LOCAL_NETWORKS
from orch_docker.service_fields import MOUNT
from orch_docker.standalone import EXPOSED_PORT_NAME, restart_policy_document, security_option, short_mount
from orch_model.enums import enum_word
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import container_id, short_id
from orch_model.volumes.drivers import redact
from orch_proto import defaults
from orch_proto.objects_pb2 import Network, Task
from orch_proto.specs_pb2 import NetworkSpec
from orch_proto.types_pb2 import (
    MOUNT_TYPE_TMPFS,
    PUBLISH_MODE_HOST,
    Annotations,
    Mount,
    MountType,
    NetworkAttachmentConfig,
    PortConfig,
    PortProtocol,
    PortStatus,
)

_ANY_ADDRESS: Final = "0.0.0.0"  # noqa: S104 -- only displayed
#: The ``HostConfig`` fields that orch does not have or does not report, with Docker's zero values.
_UNSET: Final[Json] = {
    **dict.fromkeys(("Links", "MemorySwappiness", "BlkioWeightDevice")),
    **dict.fromkeys(("BlkioDeviceReadBps", "BlkioDeviceWriteBps", "BlkioDeviceReadIOps", "BlkioDeviceWriteIOps")),
    **dict.fromkeys(("MaskedPaths", "ReadonlyPaths")),
    **dict.fromkeys(("ContainerIDFile", "VolumeDriver", "Cgroup", "CgroupParent", "CpusetMems"), ""),
    **dict.fromkeys(("CpuRealtimePeriod", "CpuRealtimeRuntime", "CpuCount", "CpuPercent"), 0),
    **dict.fromkeys(("IOMaximumIOps", "IOMaximumBandwidth"), 0),
    "OomKillDisable": False,
}
#: The top-level ``NetworkSettings`` fields about Docker's default bridge and sandbox, with their empty values.
_NO_BRIDGE: Final[Json] = {
    **dict.fromkeys(("Bridge", "SandboxID", "SandboxKey", "EndpointID", "MacAddress", "Gateway", "IPv6Gateway"), ""),
    **dict.fromkeys(("IPAddress", "GlobalIPv6Address", "LinkLocalIPv6Address"), ""),
    **dict.fromkeys(("IPPrefixLen", "GlobalIPv6PrefixLen", "LinkLocalIPv6PrefixLen"), 0),
    **dict.fromkeys(("SecondaryIPAddresses", "SecondaryIPv6Addresses")),
    "HairpinMode": False,
}


def network_mode(task: Task, networks: Mapping[str, Network]) -> str:
    """Returns a container's ``HostConfig.NetworkMode``.

    This is the task's own network mode, such as ``host``, if it has one, or else the first network of a standalone
    container. Otherwise it is ``bridge``, which is what Swarm reports for tasks on overlay networks.
    """
    if task.spec.container.namespaces.network:
        return task.spec.container.namespaces.network
    if is_standalone(task) and task.spec.networks:
        return _network(networks, task.spec.networks[0].target).spec.annotations.name
    return "bridge"


def _network(networks: Mapping[str, Network], network_id: str) -> Network:
    """Looks up a network by ID. If the client cannot see the network, returns a placeholder whose name is the ID."""
    named = NetworkSpec(annotations=Annotations(name=network_id))
    return networks.get(network_id) or Network(id=network_id, spec=named)


def host_config(task: Task, networks: Mapping[str, Network]) -> Json:
    """Returns the ``HostConfig`` that ``docker inspect`` shows for a task. `networks` maps IDs to networks."""
    spec = task.spec.container
    standalone = task.spec.standalone
    return {
        **_UNSET,
        **_resources(task),
        "LogConfig": {"Type": task.spec.log_driver.name or "json-file", "Config": dict(task.spec.log_driver.options)},
        **_mount_settings(task),
        **omit_empty({"Annotations": dict(spec.oci_annotations)}),
        "VolumesFrom": list(standalone.volumes_from) or None,
        "ConsoleSize": (standalone.rows, standalone.columns),
        "NetworkMode": network_mode(task, networks),
        "PortBindings": requested_ports(task),
        "PublishAllPorts": standalone.publish_all,
        "RestartPolicy": restart_policy_document(task.spec),
        "AutoRemove": standalone.auto_remove,
        "CapAdd": list(spec.cap_add) or None,
        "CapDrop": list(spec.cap_drop) or None,
        "Dns": list(spec.dns.nameservers) or None,
        "DnsOptions": list(spec.dns.options) or None,
        "DnsSearch": list(spec.dns.search) or None,
        "ExtraHosts": [f"{host.hostname}:{host.address}" for host in spec.hosts] or None,
        "GroupAdd": list(spec.groups) or None,
        "CgroupnsMode": spec.namespaces.cgroup or "private",
        "IpcMode": spec.namespaces.ipc or ("shareable" if "IpcMode" in standalone.spellings else "private"),
        "PidMode": spec.namespaces.pid,
        "UTSMode": spec.namespaces.uts,
        "UsernsMode": spec.namespaces.user,
        "Privileged": spec.privileges.privileged,
        "ReadonlyRootfs": spec.read_only_root,
        "SecurityOpt": _security_options(task) or None,
        "Sysctls": dict(spec.sysctls),
        "Runtime": "runc" if "Runtime" in standalone.spellings else "orch",
        "Isolation": "default",
        "Init": spec.init,
    }


def _security_options(task: Task) -> list[str]:
    privileges = task.spec.container.privileges
    spellings = task.spec.standalone.spellings
    values = {"seccomp": privileges.seccomp, "apparmor": privileges.apparmor, "label": privileges.selinux_label}
    options = [f"{name}={value}" for name, value in values.items() if value]
    if privileges.HasField("allow_new_privileges") and not privileges.allow_new_privileges:
        options.append("no-new-privileges")
    return [spellings[each] if security_option(spellings.get(each, "")) == each else each for each in options]


def short_spelling(task: Task, mount: Mount) -> str:
    """Returns the text, such as ``data:/data:ro``, with which the client requested a mount in ``Binds`` or ``Volumes``.

    The result is "" if the mount was not requested in that short syntax, or if the stored text does not match the
    mount.
    """
    text = task.spec.standalone.spellings.get(mount.target, "")
    plain = copy.deepcopy(mount)
    # The manager copies the driver from the volume, so the client's text never has one.
    if mount.volume.HasField("driver"):
        plain.volume.ClearField("driver")
    with suppress(ValueError):
        return text if short_mount(text) == plain else ""
    return ""


def is_short_tmpfs(task: Task, mount: Mount) -> bool:
    """Returns whether a mount is a tmpfs that should be shown in ``HostConfig.Tmpfs`` instead of ``Mounts``."""
    is_plain = mount.type == MOUNT_TYPE_TMPFS and not (mount.read_only or mount.tmpfs.size_bytes or mount.tmpfs.mode)
    return is_plain and bool(mount.tmpfs.options or mount.target in task.spec.standalone.spellings)


def _mount_settings(task: Task) -> Json:
    binds = []
    tmpfs = {}
    mounts = []
    for mount in map(copy.deepcopy, task.spec.container.mounts):
        if is_short_tmpfs(task, mount):
            tmpfs[mount.target] = ",".join(mount.tmpfs.options)
        elif text := short_spelling(task, mount):
            if mount.source:  # Anonymous volumes are listed in ``Config.Volumes`` instead.
                binds.append(text)
        else:
            client_named_no_driver = task.spec.standalone.spellings.get(mount.target) == ""
            if mount.volume.HasField("driver") and client_named_no_driver:
                mount.volume.ClearField("driver")
            redact(mount.volume.driver.options)
            mounts.append(write_fields(MOUNT, mount))
    return {"Binds": binds or None, **omit_empty({"Tmpfs": tmpfs, "Mounts": mounts})}


def _resources(task: Task) -> Json:
    spec = task.spec.container
    limits = task.spec.resources.limits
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
        "StorageOpt": {"size": str(spec.storage_size_bytes)} if spec.storage_size_bytes else None,
        "PidsLimit": limits.pids or None,
        "BlkioWeight": limits.blkio_weight,
        "Devices": devices or None,
        "DeviceRequests": list(map(device_request_document, spec.device_requests)) or None,
        "DeviceCgroupRules": list(spec.device_cgroup_rules) or None,
        "Ulimits": [{"Name": each.name, "Soft": each.soft, "Hard": each.hard} for each in spec.ulimits],
    }


def published_ports(task: Task) -> list[Json]:
    """Returns the ports that a task publishes on its own node (host mode), as ``docker ps`` entries for ``Ports``.

    Ingress ports are not included, because they belong to the service.
    """
    return [
        {
            "IP": port.host_ip or _ANY_ADDRESS,
            "PrivatePort": port.target_port,
            "PublicPort": port.published_port,
            "Type": enum_word(PortProtocol, port.protocol),
        }
        for port in task.status.ports
    ]


def _by_container_port(bindings: Iterable[tuple[PortConfig | PortStatus, str, object]]) -> Json:
    grouped: Json = {}
    for port, address, number in bindings:
        key = f"{port.target_port}/{enum_word(PortProtocol, port.protocol) if port.protocol else 'tcp'}"
        grouped.setdefault(key, []).append({"HostIp": address, "HostPort": str(number or "")})
    return grouped


def port_bindings(task: Task) -> Json:
    """Returns a task's published ports in the format of ``NetworkSettings.Ports``.

    Each key is a container port such as ``80/tcp``, and its value is a list of ``HostIp`` and ``HostPort`` objects.
    """
    return _by_container_port((port, port.host_ip or _ANY_ADDRESS, port.published_port) for port in task.status.ports)


def requested_ports(task: Task) -> Json:
    """Returns a container's ``HostConfig.PortBindings``, the host ports as the client requested them.

    Automatically assigned port numbers are not filled in, and the ports that ``-P`` added are left out.
    """
    bindings = []
    for port in task.endpoint.spec.ports:
        is_from_publish_all = task.spec.standalone.publish_all and port.name == EXPOSED_PORT_NAME
        if port.mode == PUBLISH_MODE_HOST and not is_from_publish_all:
            number = f"{port.range_first}-{port.range_last}" if port.range_last else port.published_port
            bindings.append((port, port.host_ip, number))
    return _by_container_port(bindings)


def mount_point(task: Task, mount: Mount, volume_directory: str) -> Json:
    """Returns the entry for one mount in the top-level ``Mounts`` of Docker's container JSON.

    The source of a volume mount must already be the volume's actual name, even if the volume is anonymous.
    `volume_directory` is where the node keeps its volumes, or "" if that is not known.
    """
    kind = enum_word(MountType, mount.type)
    options = short_spelling(task, mount).split(":")[2:]
    point = {
        "Type": kind,
        "Source": mount.source,
        "Destination": mount.target,
        "Mode": "".join(options) or ("ro" if mount.read_only else ""),
        "RW": not mount.read_only,
        "Propagation": (mount.bind.propagation or "rprivate") if kind == "bind" else "",
    }
    if kind == "volume":
        path = f"{volume_directory}/{mount.source}/_data" if volume_directory else ""
        point |= {"Name": mount.source, "Source": path, "Driver": mount.volume.driver.name or "local"}
    return point


def network_settings(endpoints: Json) -> Json:
    """Returns a container's ``NetworkSettings``, without ``Ports``, given the result of `network_endpoints`.

    As in Docker, top-level fields such as ``IPAddress`` repeat the endpoint on the default ``bridge`` network.
    """
    bridge = endpoints.get("bridge", {})
    return {key: bridge.get(key, empty) for key, empty in _NO_BRIDGE.items()} | {"Networks": endpoints}


def network_endpoints(task: Task, networks: Mapping[str, Network], hostname: str, node_address: str) -> Json:
    """Returns a container's ``NetworkSettings.Networks``: its addresses and aliases on each network, by network name.

    `networks` maps IDs to networks. Clients use ``Gateway`` to reach the host and its published ports, so it is
    reported as `node_address` if that is an IPv4 address and the network is not internal.
    """
    assigned = {item.network_id: item.addresses for item in task.networks}
    attachments = {}
    if not is_standalone(task):
        attachments = {key: NetworkAttachmentConfig(target=key) for key in assigned}
    attachments |= {item.target: item for item in task.spec.networks}
    if local := LOCAL_NETWORKS.get(task.spec.container.namespaces.network):
        attachments = {local.id: NetworkAttachmentConfig()}
        networks = {local.id: local}
    endpoints = {}
    for key, attachment in attachments.items():
        network = _network(networks, key)
        addresses = assigned.get(key, ()) if is_running(task) else ()
        ipv4, ipv4_prefix, gateway = _address(network, (each for each in addresses if ":" not in each))
        ipv6, ipv6_prefix, ipv6_gateway = _address(network, (each for each in addresses if ":" in each))
        static = omit_empty({"IPv4Address": attachment.ipv4_address, "IPv6Address": attachment.ipv6_address})
        own_names = (short_id(container_id(task)), hostname) if is_standalone(task) else ()
        reaches_node = gateway and "." in node_address and not network.spec.internal
        endpoints[network.spec.annotations.name] = {
            "IPAMConfig": (static or None) if is_standalone(task) else {"IPv4Address": ipv4},
            "Links": None,
            "Aliases": list(attachment.aliases) or None,
            "DNSNames": None if local else list(dict.fromkeys((task.service_name, *attachment.aliases, *own_names))),
            "MacAddress": "",
            "NetworkID": network.id,
            "EndpointID": task.id if is_running(task) else "",
            "Gateway": node_address if reaches_node else gateway,
            "IPAddress": ipv4,
            "IPPrefixLen": ipv4_prefix,
            "IPv6Gateway": ipv6_gateway,
            "GlobalIPv6Address": ipv6,
            "GlobalIPv6PrefixLen": ipv6_prefix,
            "DriverOpts": dict(attachment.driver_options) or None,
        }
    return endpoints


def _address(network: Network, addresses: Iterable[str]) -> tuple[str, int, str]:
    """Returns (IP address, prefix length, subnet's gateway) for the first of the CIDR `addresses`, or ("", 0, "")."""
    for address in map(ipaddress.ip_interface, addresses):
        gateways = (pool.gateway for pool in network.ipam.pools if address.ip in ipaddress.ip_network(pool.subnet))
        return str(address.ip), address.network.prefixlen, next(gateways, "")
    return "", 0, ""

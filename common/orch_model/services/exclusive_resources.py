"""Names what a task cannot safely share with the task that replaces it: data, host ports, addresses and devices."""

import posixpath

from orch_model.enums import protocol_name
from orch_proto.specs_pb2 import ContainerSpec, ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, MOUNT_TYPE_VOLUME, PUBLISH_MODE_HOST, Mount


def written_mounts(container: ContainerSpec) -> list[Mount]:
    """Returns the volumes and bind mounts that a container can write to.

    A socket, such as Docker's, has no data and is left out. A manager can recognise it only by its name.
    """
    mounts = (mount for mount in container.mounts if mount.type in (MOUNT_TYPE_VOLUME, MOUNT_TYPE_BIND))
    return [mount for mount in mounts if not mount.read_only and not mount.source.endswith(".sock")]


def written_sources(container: ContainerSpec) -> set[str]:
    """Returns the names or host paths of the `written_mounts`. An anonymous volume has no name, and is not shared."""
    return {posixpath.normpath(mount.source) for mount in written_mounts(container) if mount.source}


def exclusive_resources(spec: ServiceSpec) -> list[str]:
    """Names the resources other than data that only one task can use at a time, such as "host port 80/tcp".

    The scheduler does not detect a conflict over the host's network, a device or a static address. It would resolve a
    conflict over a host port by moving the task to another node, where the port's clients would not find it.
    """
    resources = []
    if spec.task.container.namespaces.network == "host":
        resources.append("ports on the host's network")
    ports = (port for port in spec.endpoint.ports if port.mode == PUBLISH_MODE_HOST and port.published_port)
    resources += [f"host port {port.published_port}/{protocol_name(port.protocol)}" for port in ports]
    for network in spec.task.networks:
        resources += [f"address {address}" for address in (network.ipv4_address, network.ipv6_address) if address]
    return resources + [f"device {device.host_path}" for device in spec.task.container.devices]

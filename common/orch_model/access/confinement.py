"""Detects containers with access beyond their own stack. Users with a stack prefix cannot deploy or enter them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from orch_model.access.privileges import APPARMOR_PROFILE
from orch_model.access.task_access import is_api_socket
from orch_model.access.ulimits import excessive_ulimit
from orch_model.volumes.drivers import file_system_of, is_local_driver
from orch_proto import defaults
from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import MountType

_CONFINED_MOUNTS: Final = (MountType.MOUNT_TYPE_VOLUME, MountType.MOUNT_TYPE_TMPFS, MountType.MOUNT_TYPE_IMAGE)


def _unconfined_mounts(container: ContainerSpec) -> Iterable[str]:
    """Yields the mounts that can reach data outside the stack."""
    if any(mount.type not in _CONFINED_MOUNTS and not is_api_socket(mount) for mount in container.mounts):
        yield "a bind mount of the node's files"
    for file_system in filter(None, map(file_system_of, container.mounts)):
        if file_system.type != "tmpfs":  # a file server trusts the node's address, regardless of which stack mounts it
            yield f"a volume of type {file_system.type}"
    for driver in (mount.volume.driver for mount in container.mounts):
        if driver.options and not is_local_driver(driver.name):
            yield f"options for the volume plugin {driver.name}"


def _excessive_resources(container: ContainerSpec) -> Iterable[str]:
    """Yields the settings that would let a container starve others of resources."""
    if container.oom_score_adj < 0:
        yield "a negative oom_score_adj"
    yield from filter(None, (excessive_ulimit(limit.name, limit.soft, limit.hard) for limit in container.ulimits))
    if container.storage_size_bytes > defaults.STORAGE_SIZE_BYTES:
        yield f"a storage_opt.size above {defaults.STORAGE_SIZE_BYTES >> 30} GiB"


def escalations(container: ContainerSpec) -> Iterable[str]:
    """Yields the privileges that would give a service access beyond its own stack."""
    yield from _unconfined_mounts(container)
    if container.cap_add:
        yield "additional capabilities"
    if any(hook.privileged for hook in (*container.post_start, *container.pre_stop)):
        yield "a privileged hook"
    yield from _excessive_resources(container)
    if container.devices or container.device_cgroup_rules:
        yield "devices of the node"
    for field, value in container.privileges.ListFields():
        # A setuid program gains nothing that `user: root` would not give.
        if value and field.name != "allow_new_privileges" and (field.name, value) != ("apparmor", APPARMOR_PROFILE):
            yield f"the privilege {field.name}"
    for field, value in container.namespaces.ListFields():
        if value not in ("private", "none"):
            yield f"the {field.name} namespace of the node or of another task"

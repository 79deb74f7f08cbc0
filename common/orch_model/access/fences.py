"""Decides whether a container's settings allow fencing it, for volumes with automatic failover.

When a node's lease expires, a fence in the kernel blocks the traffic of the containers that mount the volume, to
prevent split brain. Only the privileges and mounts that are listed here as harmless are allowed, so a feature that is
added later cannot bypass the fence by accident. See decision 120.
"""

from typing import Final

from orch_model.access.privileges import (
    BIND,
    BIND_READ_ONLY,
    CAPABILITY,
    NETWORK_VOLUMES,
    PRIVILEGED,
    all_privileges,
)
from orch_model.volumes.drivers import NETWORK_TYPES, file_system_of, is_local_driver
from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, MOUNT_TYPE_IMAGE, MOUNT_TYPE_TMPFS, MOUNT_TYPE_VOLUME, Mount

#: Docker's default capabilities except NET_RAW, which hardened containers add after dropping all, and the three that
#: databases commonly ask for.
_HARMLESS_CAPABILITIES: Final = (
    "AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD", "NET_BIND_SERVICE", "SETFCAP",
    "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT",
    "IPC_LOCK", "SYS_NICE", "SYS_RESOURCE",
)  # fmt: skip
#: Network volumes must also be read-only, which `_is_harmless` checks for each mount.
_HARMLESS_PRIVILEGES: Final = frozenset([NETWORK_VOLUMES, *(CAPABILITY + name for name in _HARMLESS_CAPABILITIES)])


def fence_bypass(container: ContainerSpec) -> str:
    """Returns how a container might keep serving after its node's lease expires, or an empty string if it cannot.

    The result is a phrase such as "is privileged". Mounts that the container shares with others are not considered.
    """
    if any(hook.privileged for hook in (*container.post_start, *container.pre_stop)):
        return "has a privileged hook"
    for privilege in all_privileges(container):
        if privilege not in _HARMLESS_PRIVILEGES and not privilege.startswith(BIND_READ_ONLY):
            return _describe(privilege)
    for mount in container.mounts:
        if not _is_harmless(mount):
            return f"can reach other hosts through its mount at {mount.target}"
    return ""


def _is_harmless(mount: Mount) -> bool:
    if mount.type == MOUNT_TYPE_BIND:
        return mount.read_only
    if mount.type != MOUNT_TYPE_VOLUME:
        return mount.type in (MOUNT_TYPE_TMPFS, MOUNT_TYPE_IMAGE)
    file_system = file_system_of(mount)
    if file_system is not None and file_system.type in NETWORK_TYPES:
        return mount.read_only  # The node sends the writes from its own network namespace, which has no fence.
    return is_local_driver(mount.volume.driver.name)


def _describe(privilege: str) -> str:
    if privilege == PRIVILEGED:
        return "is privileged"
    if privilege.startswith(CAPABILITY):
        return f"has cap_add {privilege.removeprefix(CAPABILITY)}"
    if privilege.startswith(BIND):
        return f"can serve on a Unix socket in its writable bind mount {privilege.removeprefix(BIND)}"
    return f"needs the privilege {privilege}"

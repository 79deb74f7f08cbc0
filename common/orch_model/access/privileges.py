"""Works out which privileges a task needs on its node, and matches privileges against rules.

A privilege is access to the node that a container does not have by default. A team's permissions list the privileges
that its tasks may use, and `orchd --deny` lists those that a node refuses. Privileges and these rules are written the
same way, such as ``privileged``, ``host-network``, ``cap:SYS_ADMIN``, ``device:/dev/fuse``, ``bind:/srv`` and
``bind-ro:/proc``.
"""

import posixpath
from collections.abc import Collection, Iterable
from typing import Final

from orch_model.access.task_access import API_ROLES, is_api_socket, socket_access
from orch_model.devices import KIND, is_gpu
from orch_model.network.features import CLOUD_METADATA, DIRECT_DRIVERS
from orch_model.services.container_settings import CAPABILITIES, capability_name
from orch_model.volumes.drivers import DISK_TYPES, NETWORK_TYPES, FileSystem, file_system_of
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import MountType

PRIVILEGED: Final = "privileged"
HOST_NETWORK: Final = "host-network"
SECCOMP: Final = "seccomp"
APPARMOR: Final = "apparmor"
#: The default AppArmor profile. Naming it is not a privilege.
APPARMOR_PROFILE: Final = "orch-default"
HOST_USERNS: Final = "host-userns"
DEVICE_RULES: Final = "device-rules"
GPUS: Final = "gpus"
#: The prefix of the privilege for the devices of one Container Device Interface (CDI) kind other than GPUs.
CDI: Final = "cdi:"
CAPABILITY: Final = "cap:"
DEVICE: Final = "device:"
BIND: Final = "bind:"
BIND_READ_ONLY: Final = "bind-ro:"
DOCKER_API: Final = "docker-api:"
#: The privilege for a Docker socket with the admin role. No team can have it.
ADMIN_SOCKET: Final = f"{DOCKER_API}admin"
NETWORK_VOLUMES: Final = "network-volumes"
#: The privilege for each host namespace, by its field in NamespaceModes.
_HOST_NAMESPACES: Final = {
    "pid": "host-pid",
    "ipc": "host-ipc",
    "uts": "host-uts",
    "cgroup": "host-cgroup",
    "user": HOST_USERNS,
}
#: Capabilities that reach beyond a container's namespaces: to other processes, the kernel, or any file by its handle.
_DANGEROUS_CAPABILITIES: Final = frozenset(
    [
        "ALL", "AUDIT_CONTROL", "BPF", "CHECKPOINT_RESTORE", "DAC_READ_SEARCH", "MAC_ADMIN", "MAC_OVERRIDE", "PERFMON",
        "SYS_ADMIN", "SYS_BOOT", "SYS_MODULE", "SYS_PTRACE", "SYS_RAWIO", "SYS_TIME", "SYSLOG",
    ]
)  # fmt: skip
#: The capabilities that, on the host's network, can read or divert the node's traffic, such as web UI tokens.
HOST_TRAFFIC: Final = frozenset({f"{CAPABILITY}NET_ADMIN", f"{CAPABILITY}NET_RAW"})
#: The network features (see `orch_model.network.features`) that are also privileges.
_NETWORK_PRIVILEGES: Final = (*DIRECT_DRIVERS, CLOUD_METADATA)
_PLAIN: Final = frozenset(
    [
        PRIVILEGED,
        HOST_NETWORK,
        SECCOMP,
        APPARMOR,
        DEVICE_RULES,
        GPUS,
        NETWORK_VOLUMES,
        *(DOCKER_API + role for role in API_ROLES),
        *_NETWORK_PRIVILEGES,
        *_HOST_NAMESPACES.values(),
    ]
)
#: A list of all privileges, for help and error messages.
KNOWN_PRIVILEGES: Final = ", ".join(
    [
        PRIVILEGED,
        *sorted(_PLAIN - {PRIVILEGED}),
        f"{CAPABILITY}SYS_ADMIN",
        f"{DEVICE}/dev/NAME",
        f"{CDI}VENDOR/CLASS",
        f"{BIND}/PATH",
        f"{BIND_READ_ONLY}/PATH",
    ]
)
#: The advice in the error message for a privilege that a node denies.
HOW_TO_LIFT: Final = (
    "leave that out, or remove the rule from the node's ORCHD_DENY or --deny and restart its orchd "
    "(every rule also denies privileged)"
)
#: Mount options that reach beyond the named device: to a second device, or to the whole node.
_UNSAFE_DISK_OPTIONS: Final = (
    "device=", "journal_dev=", "journal_path=", "logdev=", "rtdev=", "errors=panic", "fatal_errors=panic",
)  # fmt: skip


def required_by_task(task: Task) -> tuple[str, ...]:
    """Returns all privileges that a task needs, including every added capability and those of its networks.

    The task's team must be allowed to use them, and its node must not deny them.
    """
    return all_privileges(task.spec.container, (need for attachment in task.networks for need in attachment.needs))


def all_privileges(container: ContainerSpec, network_needs: Iterable[str] = ()) -> tuple[str, ...]:
    """Returns the privileges that a container and its networks need, counting every added capability.

    `required_by_container` differs in that it counts only the dangerous capabilities.
    """
    added = (CAPABILITY + capability_name(name) for name in container.cap_add)
    return tuple(dict.fromkeys((*required_by_container(container, network_needs), *added)))


def required_by_container(container: ContainerSpec, network_needs: Iterable[str] = ()) -> tuple[str, ...]:
    """Returns the privileges that a container and its networks need, in order and without duplicates.

    An added capability counts only if it is dangerous. `network_needs` lists the features that the container's networks
    require, some of which are privileges.
    """
    required = [need for need in network_needs if need in _NETWORK_PRIVILEGES]
    if container.privileges.privileged:
        required.append(PRIVILEGED)
    if container.namespaces.network == "host":
        required.append(HOST_NETWORK)
    required += [
        privilege for field, privilege in _HOST_NAMESPACES.items() if getattr(container.namespaces, field) == "host"
    ]
    if container.privileges.seccomp:
        required.append(SECCOMP)
    if container.privileges.apparmor not in ("", APPARMOR_PROFILE):
        required.append(APPARMOR)
    for capability in container.cap_add:
        required += required_to_add(capability, container)
    if container.device_cgroup_rules:
        required.append(DEVICE_RULES)
    required += [_device_privilege(device.host_path) for device in container.devices]
    required += [GPUS if is_gpu(request.kind) else CDI + request.kind for request in container.device_requests]
    required += [
        bind_privilege(mount.source, read_only=mount.read_only)
        for mount in container.mounts
        if mount.type == MountType.MOUNT_TYPE_BIND and not is_api_socket(mount)
    ]
    if access := socket_access(container):
        required.append(DOCKER_API + access.role)
    for file_system in filter(None, map(file_system_of, container.mounts)):
        required += required_to_mount(file_system)
    return tuple(dict.fromkeys(required))


def required_to_add(capability: str, container: ContainerSpec) -> list[str]:
    """Returns the privileges that a container needs for one entry of ``cap_add``.

    The list is empty unless the capability is dangerous, or exposes the node's traffic to a container on the host's
    network.
    """
    name = capability_name(capability)
    sees_host_traffic = container.namespaces.network == "host" and CAPABILITY + name in HOST_TRAFFIC
    return [CAPABILITY + name] if sees_host_traffic or name in _DANGEROUS_CAPABILITIES else []


def required_to_mount(file_system: FileSystem) -> list[str]:
    """Returns the privileges needed to mount a volume's file system.

    Types that are not known to be safe need ``privileged``: overlay, proc, devtmpfs and others expose the node.
    """
    if file_system.type in NETWORK_TYPES:
        return [NETWORK_VOLUMES]
    if file_system.type == "tmpfs":
        return []
    is_unsafe = any(option.startswith(_UNSAFE_DISK_OPTIONS) for option in file_system.options)
    if file_system.type in DISK_TYPES and not is_unsafe:
        return [_device_privilege(file_system.device)]
    return [PRIVILEGED]


def _device_privilege(path: str) -> str:
    """Returns the privilege needed to use a device: ``device:PATH``, or ``privileged`` for an untrusted path.

    Only paths in /dev, except /dev/shm, are trusted, because containers cannot create symlinks or device nodes there.
    """
    path = normal_path(path)
    return DEVICE + path if is_below(path, "/dev") and not is_below(path, "/dev/shm") else PRIVILEGED  # noqa: S108


def bind_privilege(source: str, *, read_only: bool) -> str:
    """Returns the privilege that a bind mount needs."""
    return (BIND_READ_ONLY if read_only else BIND) + normal_path(source)


def privilege_problem(privilege: str) -> str:
    """Returns why `privilege` is not a valid privilege, or an empty string."""
    if privilege in _PLAIN:
        return ""
    if privilege.startswith(CAPABILITY) and privilege.removeprefix(CAPABILITY) in {*CAPABILITIES, "ALL"}:
        return ""
    kind = privilege.removeprefix(CDI)
    if privilege.startswith(CDI) and KIND.fullmatch(kind):
        return f"{privilege!r} is not a valid privilege; GPUs of all vendors need {GPUS}" if is_gpu(kind) else ""
    _, path = split_path(privilege)
    has_literal_path = path.startswith("/") and privilege.isprintable() and "{{" not in privilege
    if has_literal_path:
        return ""
    return f"{privilege!r} is not a valid privilege; known: {KNOWN_PRIVILEGES}"


def covers(rule: str, privilege: str) -> bool:
    """Returns whether a rule includes a privilege, as ``bind:/srv`` includes ``bind-ro:/srv/shop``."""
    kind, directory = split_path(rule)
    if not directory:
        return rule == privilege or (rule == f"{CAPABILITY}ALL" and privilege.startswith(CAPABILITY))
    if kind == BIND:
        privilege = _writable(privilege)  # Permission to write a path includes permission to read it.
    requested, path = split_path(privilege)
    return requested == kind and is_below(path, directory)


def is_covered(privilege: str, rules: Iterable[str]) -> bool:
    """Returns whether any of `rules` includes a privilege, as ``bind:/srv`` includes ``bind-ro:/srv/shop``."""
    return any(covers(rule, privilege) for rule in rules)


def first_denied(denied: Collection[str], requested: Iterable[str]) -> str:
    """Returns the first requested privilege that a node's ``--deny`` rules refuse, or an empty string.

    A denied path can be neither read nor written, and its parent directories cannot be mounted, because that would
    expose it. Every rule also denies ``privileged``, because a privileged task can access anything. Likewise, every
    rule about a device also denies ``device-rules``.
    """
    for privilege in requested:
        if privilege == PRIVILEGED and denied:
            return privilege
        if privilege == DEVICE_RULES and any(rule.startswith((DEVICE, GPUS, CDI)) for rule in denied):
            return privilege
        wanted = _writable(privilege)
        if any(covers(rule, wanted) or covers(wanted, rule) for rule in map(_writable, denied)):
            return privilege
    return ""


def _writable(privilege: str) -> str:
    kind, path = split_path(privilege)
    return BIND + path if kind == BIND_READ_ONLY else privilege


def split_path(privilege: str) -> tuple[str, str]:
    """Splits ``bind:/srv`` into ``bind:`` and ``/srv``. The path is empty for a privilege without one."""
    kind, colon, path = privilege.partition(":")
    return (kind + colon, path) if kind + colon in (DEVICE, BIND, BIND_READ_ONLY) else (privilege, "")


def normalize(privilege: str) -> str:
    """Returns a privilege with its path, if it has one, in normal form."""
    kind, path = split_path(privilege)
    return kind + normal_path(path) if path else privilege


def normal_path(path: str) -> str:
    """Normalises a path with `posixpath.normpath`, and also collapses two leading slashes into one."""
    return posixpath.normpath(path).replace("//", "/")


def is_below(path: str, directory: str) -> bool:
    """Returns whether a normalised path is `directory` or lies inside it."""
    return path == directory or path.startswith(directory if directory == "/" else f"{directory}/")


def paths_overlap(first: str, second: str) -> bool:
    """Returns whether two normalised paths are equal, or one lies inside the other."""
    return is_below(first, second) or is_below(second, first)

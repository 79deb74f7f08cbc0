"""What a container asks of a node beyond its own walls, and whether the node's policy allows it.

One rule for the plan, the scheduler and the agent. What is asked for and what is allowed are the same words:
``privileged``, ``host-network``, ``host-pid`` and its kin, ``seccomp`` (a filter of system calls of its own, or none),
``cap:SYS_ADMIN``, ``device:/dev/fuse``, ``device-rules``, ``bind:/etc``. A policy for a path allows what lies below it
as well, ``cap:ALL`` every capability; a node that allows ``privileged`` allows everything, since nothing keeps such a
container from anything.
"""

from __future__ import annotations

import posixpath
from collections.abc import Collection
from typing import Final

from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import MountType
from orch_proto.volume_drivers import DISK_TYPES, NETWORK_TYPES, FileSystem, file_system_of

PRIVILEGED: Final = "privileged"
HOST_NETWORK: Final = "host-network"
SECCOMP: Final = "seccomp"
APPARMOR: Final = "apparmor"
#: The default AppArmor profile. Naming it is not a privilege.
APPARMOR_PROFILE: Final = "orch-default"
HOST_USERNS: Final = "host-userns"
#: Reported with the policies of a node that runs with ``--userns``. Other nodes always allow `HOST_USERNS`.
USERNS_DEFAULT: Final = "userns-default"
DEVICE_RULES: Final = "device-rules"
CAPABILITY: Final = "cap:"
DEVICE: Final = "device:"
BIND: Final = "bind:"
#: Words for the node's own namespaces, by their field in NamespaceModes.
_HOST_NAMESPACES: Final = {
    "pid": "host-pid",
    "ipc": "host-ipc",
    "uts": "host-uts",
    "cgroup": "host-cgroup",
    "user": HOST_USERNS,
}
#: Capabilities that reach beyond a container's namespaces: to other processes, the kernel, or any file by its handle.
_LEADING_OUT: Final = frozenset(
    [
        "ALL", "AUDIT_CONTROL", "BPF", "CHECKPOINT_RESTORE", "DAC_READ_SEARCH", "MAC_ADMIN", "MAC_OVERRIDE", "PERFMON",
        "SYS_ADMIN", "SYS_BOOT", "SYS_MODULE", "SYS_PTRACE", "SYS_RAWIO", "SYS_TIME", "SYSLOG",
    ]
)  # fmt: skip
_PLAIN: Final = frozenset([PRIVILEGED, HOST_NETWORK, SECCOMP, APPARMOR, DEVICE_RULES, *_HOST_NAMESPACES.values()])
#: All policies, for people.
POLICY_WORDS: Final = ", ".join(
    [PRIVILEGED, *sorted(_PLAIN - {PRIVILEGED}), f"{CAPABILITY}SYS_ADMIN", f"{DEVICE}/dev/NAME", f"{BIND}/PATH"]
)
#: Folders that hold the node's own programs, settings, secrets and control sockets.
_SENSITIVE: Final = (
    "/bin", "/boot", "/dev", "/etc", "/lib", "/lib64", "/proc", "/root", "/run", "/sbin", "/sys", "/usr",
    "/var/lib/orch", "/var/run",
)  # fmt: skip
#: Files of the node that containers may read: they say where it is, not who may do what.
_HARMLESS_TO_READ: Final = frozenset({"/etc/localtime", "/etc/timezone"})
#: Mount options that reach beyond the named device: to a second device, or to the whole node.
_UNSAFE_DISK_OPTIONS: Final = (
    "device=", "journal_dev=", "journal_path=", "logdev=", "rtdev=", "errors=panic", "fatal_errors=panic",
)  # fmt: skip


def wanted(container: ContainerSpec) -> tuple[str, ...]:
    """What a container asks for, each once, in order."""
    words = []
    if container.privileges.privileged:
        words.append(PRIVILEGED)
    if container.namespaces.network == "host":
        words.append(HOST_NETWORK)
    words += [word for field, word in _HOST_NAMESPACES.items() if getattr(container.namespaces, field) == "host"]
    if container.privileges.seccomp:
        words.append(SECCOMP)
    if container.privileges.apparmor not in ("", APPARMOR_PROFILE):
        words.append(APPARMOR)
    added = (name.upper().removeprefix("CAP_") for name in container.cap_add)
    words += [f"{CAPABILITY}{name}" for name in added if name in _LEADING_OUT]
    if container.device_cgroup_rules:
        words.append(DEVICE_RULES)
    words += [f"{DEVICE}{posixpath.normpath(device.host_path)}" for device in container.devices]
    words += [
        f"{BIND}{posixpath.normpath(mount.source)}"
        for mount in container.mounts
        if mount.type == MountType.MOUNT_TYPE_BIND and is_sensitive(mount.source, read_only=mount.read_only)
    ]
    for file_system in filter(None, map(file_system_of, container.mounts)):
        words += needed_to_mount(file_system)
    return tuple(dict.fromkeys(words))


def needed_to_mount(file_system: FileSystem) -> list[str]:
    """Returns the policies that a volume's file system needs.

    Types that are not known to be safe need ``privileged``: overlay, proc, devtmpfs and others expose the node.
    """
    if file_system.type in NETWORK_TYPES or file_system.type == "tmpfs":
        return []
    is_unsafe = any(option.startswith(_UNSAFE_DISK_OPTIONS) for option in file_system.options)
    if file_system.type in DISK_TYPES and file_system.device.startswith("/dev/") and not is_unsafe:
        return [f"{DEVICE}{file_system.device}"]
    return [PRIVILEGED]


def is_sensitive(source: str, *, read_only: bool, more: Collection[str] = ()) -> bool:
    """Whether a path of the node is one that a container gets only where the policy says so.

    Args:
        source: the path.
        read_only: the container cannot write there.
        more: further folders of the kind, where they are known: the daemon's own may be anywhere.
    """
    path = posixpath.normpath(source)
    if read_only and path in _HARMLESS_TO_READ:
        return False
    return any(_is_below(path, folder) or _is_below(folder, path) for folder in (*_SENSITIVE, *more))


def first_refused(asked: Collection[str], policies: Collection[str]) -> str:
    """The first word that a node's policy does not allow; empty when it allows all."""
    if PRIVILEGED in policies:
        return ""
    return next((word for word in asked if not _allowed(word, policies)), "")


def check_policy(word: str) -> str:
    """Why a word is no policy; empty when it is one."""
    if word in _PLAIN or word.removeprefix(CAPABILITY) in _LEADING_OUT:
        return ""
    kind, _, path = word.partition(":")
    if f"{kind}:" in (DEVICE, BIND) and path.startswith("/"):
        return ""
    return f"{word!r} is no policy; known: {POLICY_WORDS}"


def _allowed(word: str, policies: Collection[str]) -> bool:
    if word == HOST_USERNS and USERNS_DEFAULT not in policies:
        return True
    if word in policies or (word.startswith(CAPABILITY) and f"{CAPABILITY}ALL" in policies):
        return True
    kind, _, path = word.partition(":")
    return any(
        policy.startswith(f"{kind}:") and _is_below(path, posixpath.normpath(policy.partition(":")[2]))
        for policy in policies
        if path
    )


def _is_below(path: str, folder: str) -> bool:
    return path == folder or path.startswith(folder if folder == "/" else f"{folder}/")

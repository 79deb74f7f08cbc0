"""Classifies privileges by how dangerous they are, and condenses lists of privileges into a few rules.

docs/guides/privileges.md explains the privileges.
"""

import posixpath
from collections.abc import Iterable
from functools import lru_cache
from itertools import accumulate
from typing import Final

from orch_model.access.privileges import (
    ADMIN_SOCKET,
    BIND,
    BIND_READ_ONLY,
    CAPABILITY,
    CDI,
    DEVICE,
    DEVICE_RULES,
    DOCKER_API,
    GPUS,
    HOST_NETWORK,
    HOST_USERNS,
    PRIVILEGED,
    is_below,
    normal_path,
    split_path,
)

#: Privileges that are too harmless to report to an administrator who deploys a service with them.
ORDINARY_PRIVILEGES: Final = (f"{DOCKER_API}read", "bind-ro:/etc/localtime", "bind-ro:/etc/timezone")
_ROOT: Final = frozenset({PRIVILEGED, "host-pid", DEVICE_RULES, ADMIN_SOCKET})
_SAFE: Final = frozenset({GPUS, HOST_USERNS, f"{DOCKER_API}read", f"{DOCKER_API}deploy"})
#: The default capabilities, which every container has unless it drops them.
_SAFE_CAPABILITIES: Final = frozenset(
    CAPABILITY + name
    for name in (
        "AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD", "NET_BIND_SERVICE", "SETFCAP",
        "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT",
    )
)  # fmt: skip
#: Privileges that would not work in a user namespace. Its root could not bind the node's low ports, signal the node's
#: processes, use their shared memory or create device nodes, and the hooks of GPUs are written for the node's root.
_NEEDS_HOST_USERNS: Final = frozenset({PRIVILEGED, HOST_NETWORK, "host-pid", "host-ipc", DEVICE_RULES, GPUS})
#: Shared directories, in which any application on the host may keep files or sockets.
_COMMON_PATHS: Final = ("/tmp", "/var/tmp", "/var/log", "/var/log/journal", "/var/mail")  # noqa: S108
#: Path prefixes of the devices that give no access to disks or memory.
_PERIPHERALS: Final = tuple(
    f"/dev/{name}"
    for name in (
        "accel", "apex_", "dri", "dvb", "fuse", "gpio", "i2c-", "kfd", "kvm", "net/tun", "null", "nvidia", "random",
        "serial/", "snd", "spidev", "ttyACM", "ttyAMA", "ttyUSB", "urandom", "vchiq", "video", "zero",
    )
)  # fmt: skip
#: Paths where read access reveals credentials, other containers or the sockets of system services.
_SECRET_PATHS: Final = (
    "/dev", "/etc", "/proc", "/run", "/var/backups", "/var/lib/cloud", "/var/lib/containerd", "/var/lib/containers",
    "/var/lib/docker", "/var/lib/kubelet", "/var/lib/orch", "/var/lib/private", "/var/run",
)  # fmt: skip
#: Paths where write access is dangerous, because the node executes or trusts the files there.
_SYSTEM_PATHS: Final = (
    *_SECRET_PATHS, "/bin", "/boot", "/lib", "/lib32", "/lib64", "/nix", "/opt/orch", "/sbin", "/snap", "/sys", "/usr",
    "/var/cache/apt", "/var/cache/dnf", "/var/lib/apt", "/var/lib/dpkg", "/var/lib/rpm", "/var/lib/snapd",
    "/var/lib/systemd", "/var/spool",
)  # fmt: skip
#: `_DATA_PATHS` are exceptions to both lists above. `_PUBLIC_PATHS` are exceptions for read-only mounts.
_DATA_PATHS: Final = ("/var/lib/orch/binds",)
_PUBLIC_PATHS: Final = (
    *_DATA_PATHS, "/etc/group", "/etc/hostname", "/etc/hosts", "/etc/localtime", "/etc/machine-id", "/etc/os-release",
    "/etc/passwd", "/etc/resolv.conf", "/etc/ssl/certs", "/etc/timezone",
)  # fmt: skip
#: The number of leading components by which paths are compared. The limit keeps the work linear for deep paths.
_DEPTH: Final = 16


def is_safe_for_team(privilege: str) -> bool:
    """Returns whether a team can have a privilege without gaining access to other owners' objects.

    Only privileges that are known to be safe count. A path in the privilege must already be normalised.
    """
    kind, path = split_path(privilege)
    if kind == DEVICE:
        return not is_root_equivalent(privilege)
    if not path:
        return privilege in _SAFE | _SAFE_CAPABILITIES
    if kind == BIND_READ_ONLY and path in _PUBLIC_PATHS:
        return True
    return not is_root_equivalent(BIND + path) and path not in _COMMON_PATHS


def needs_host_userns(privilege: str) -> bool:
    """Returns whether a privilege may fail to work in a user namespace.

    The default capabilities act on a task's own files and processes, and so work in one.
    """
    if privilege.startswith(CAPABILITY):
        return privilege not in _SAFE_CAPABILITIES
    return privilege in _NEEDS_HOST_USERNS or privilege.startswith(CDI)


def is_root_equivalent(privilege: str) -> bool:
    """Returns whether a privilege would let a task take over its node, as root could.

    A path in the privilege must already be normalised.
    """
    kind, path = split_path(privilege)
    if kind == DEVICE:
        return not path.startswith(_PERIPHERALS)
    if not path:
        return privilege in _ROOT or privilege.startswith((CAPABILITY, CDI))
    is_socket = path.endswith((".sock", ".socket")) and not any(is_below(path, directory) for directory in _DATA_PATHS)
    return is_socket or exposes_system(path, read_only=kind == BIND_READ_ONLY)


@lru_cache(maxsize=4096)
def exposes_system(path: str, *, read_only: bool) -> bool:
    """Returns whether bind-mounting a normalised path exposes the node's system files or credentials.

    The result is False for a path that contains only application data.
    """
    guarded, exempt = (_SECRET_PATHS, _PUBLIC_PATHS) if read_only else (_SYSTEM_PATHS, _DATA_PATHS)
    if any(is_below(path, directory) for directory in exempt):
        return False
    return _exposes_home(path) or any(is_below(path, directory) or is_below(directory, path) for directory in guarded)


def _exposes_home(path: str) -> bool:
    """Returns whether a path may contain a user's keys or shell start-up files.

    That applies to /home, a whole home directory, and the dotfiles and `bin` in a home directory. Its other
    subdirectories do not count.
    """
    names = path.split("/", 4)[1:]
    depth = {"root": 1, "home": 2}.get(names[0])
    if depth is None:
        return False
    if len(names) <= depth:
        return True  # a whole home directory, or all of them
    return names[depth].startswith(".") or names[depth] == "bin"


def rule_for(privilege: str) -> str:
    """Returns the permission rule that is needed to allow a privilege, which is usually the privilege itself.

    If the path has a template placeholder, the rule names the directory that contains the placeholder:
    ``bind:/srv/{{.Task.Slot}}`` needs ``bind:/srv``.
    """
    kind, path = split_path(privilege)
    start, placeholder, _ = path.partition("{{")
    return kind + (posixpath.dirname(start) or "/") if placeholder else privilege


def source_directory(source: str) -> str:
    """Returns the normalised source of a bind mount, cut back to the directory before its first placeholder.

    A source without a template placeholder is returned whole.
    """
    return rule_for(BIND + normal_path(source)).removeprefix(BIND)


def ancestors(path: str) -> list[str]:
    """Returns the parent directories of an absolute path, from the top down, followed by the path itself.

    ``/`` is left out, and only the first `_DEPTH` components of the path are used.
    """
    names = path.split("/", _DEPTH + 1)[1 : _DEPTH + 1]
    return list(accumulate(f"/{name}" for name in names if name))


def fewest_rules(privileges: Iterable[str]) -> list[str]:
    """Returns a short, sorted list of permission rules that covers all the given privileges.

    Bind mounts are merged into a rule for their common parent directory, unless that is a top-level directory or
    mounting it would be root-equivalent.
    """
    groups: dict[str, list[str]] = {}
    for rule in set(map(rule_for, privileges)):
        _, path = split_path(rule)
        groups.setdefault(_widest_safe_rule(rule), []).append(path)
    rules = set()
    for widest, paths in groups.items():
        kind, _ = split_path(widest)
        common = posixpath.commonpath(paths) if len(paths) > 1 else paths[0]
        rules.add(kind + common)
    return sorted(rule for rule in rules if rules.isdisjoint(_wider_rules(rule)))


def _widest_safe_rule(rule: str) -> str:
    """Returns the rule for the highest parent directory into which a bind mount rule may safely be merged.

    That directory is neither top-level nor root-equivalent. Any other kind of rule, and a rule that is already
    root-equivalent, is returned unchanged.
    """
    kind, path = split_path(rule)
    if kind in (BIND, BIND_READ_ONLY) and not is_root_equivalent(rule):
        for directory in ancestors(path)[1:]:
            if not is_root_equivalent(kind + directory):
                return kind + directory
    return rule


def _wider_rules(rule: str) -> set[str]:
    """Returns all broader rules that cover a rule with a path.

    These are the rules for its parent directories and, for a read-only rule, their writable forms and its own.
    """
    kind, path = split_path(rule)
    if not path:
        return set()
    kinds = (kind, BIND) if kind == BIND_READ_ONLY else (kind,)
    return {each + directory for each in kinds for directory in ("/", *ancestors(path))} - {rule}

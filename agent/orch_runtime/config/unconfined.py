"""Turns an OCI configuration into a privileged one, with all capabilities, devices, system calls and paths."""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from orch_runtime.capabilities import NUMBERS
from orch_runtime.names import SCOPE_VARIABLE

MAX_DEVICES = 1024
#: Entries in /dev that are private to each container, and the standard devices that every container gets.
_OWN = frozenset({"pts", "shm", "mqueue", "fd", "stdin", "stdout", "stderr", "core", "console", "ptmx"})
_STANDARD = frozenset({"null", "zero", "full", "random", "urandom", "tty"})


def own_capabilities() -> frozenset[str]:
    """Returns the capabilities that this node can grant. A daemon inside another container lacks some."""
    # With a scope, containers descend from systemd and not from the sandboxed daemon.
    ancestor = "1" if os.environ.get(SCOPE_VARIABLE) else "self"
    for line in Path(f"/proc/{ancestor}/status").read_text(encoding="ascii").splitlines():
        if line.startswith("CapPrm:"):
            mask = int(line.split()[1], 16)
            return frozenset(name for name, number in NUMBERS.items() if mask >> number & 1)
    return frozenset(NUMBERS)


def unconfine(config: dict[str, Any], *, keep_seccomp: bool = False) -> None:
    """Removes the confinement from a configuration whose capability sets are already filled in."""
    linux = config["linux"]
    if not keep_seccomp:
        linux.pop("seccomp", None)
    config["process"]["noNewPrivileges"] = False
    available = own_capabilities()
    sets = config["process"]["capabilities"]
    config["process"]["capabilities"] = {kind: [name for name in sets[kind] if name in available] for kind in sets}
    linux["maskedPaths"] = []
    linux["readonlyPaths"] = []
    linux["resources"]["devices"] = [{"allow": True, "access": "rwm"}]
    for mount in config["mounts"]:
        if mount["type"] in ("sysfs", "cgroup"):
            mount["options"] = ["rw" if option == "ro" else option for option in mount["options"]]
    linux["devices"] = _host_devices()


def device_at(path: Path, target: str) -> dict[str, Any] | None:
    """Returns the OCI entry that maps a host device to `target`, or None if the path is not a device."""
    try:
        status = path.stat()
    except OSError:
        return None
    if not (stat.S_ISCHR(status.st_mode) or stat.S_ISBLK(status.st_mode)):
        return None
    return {
        "path": target,
        "type": "c" if stat.S_ISCHR(status.st_mode) else "b",
        "major": os.major(status.st_rdev),
        "minor": os.minor(status.st_rdev),
        "fileMode": stat.S_IMODE(status.st_mode),
        "uid": status.st_uid,
        "gid": status.st_gid,
    }


def _host_devices(directory: Path = Path("/dev")) -> list[dict[str, Any]]:
    """Returns all of the node's devices except those that every container has."""
    found: list[Mapping[str, Any]] = []
    directories = [directory]
    while directories:
        for entry in sorted(directories.pop().iterdir()):
            if entry.name in _OWN or (entry.parent == directory and entry.name in _STANDARD) or entry.is_symlink():
                continue
            if entry.is_dir():
                directories.append(entry)
            elif (device := device_at(entry, str(entry))) is not None and len(found) < MAX_DEVICES:
                found.append(device)
    return [dict(device) for device in found]

"""Makes a container privileged, with all capabilities, devices, system calls and paths."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from orch_runtime.capabilities import NUMBERS
from orch_runtime.config.container import ContainerConfig
from orch_runtime.config.devices import MAX_DEVICES, DeviceNode, device_at
from orch_runtime.names import SCOPE_VARIABLE

#: Entries in /dev that are private to each container, and the standard devices that every container gets.
_OWN = frozenset({"pts", "shm", "mqueue", "fd", "stdin", "stdout", "stderr", "core", "console", "ptmx"})
_STANDARD = frozenset({"null", "zero", "full", "random", "urandom", "tty"})


def own_capabilities() -> frozenset[str]:
    """Returns the names of the capabilities that this node can grant to containers.

    Some are missing if orchd itself runs inside a container.
    """
    # If the runtime runs in a systemd scope, containers descend from systemd and not from the sandboxed orchd.
    ancestor = "1" if os.environ.get(SCOPE_VARIABLE) else "self"
    for line in Path(f"/proc/{ancestor}/status").read_text(encoding="ascii").splitlines():
        if line.startswith("CapPrm:"):
            mask = int(line.split()[1], 16)
            return frozenset(name for name, number in NUMBERS.items() if mask >> number & 1)
    return frozenset(NUMBERS)


def unconfine(config: ContainerConfig, *, keep_seccomp: bool = False) -> None:
    """Makes a container's configuration privileged, in place, like `docker run --privileged`.

    It removes no_new_privs, the masked and read-only paths and, unless `keep_seccomp` is set, the seccomp filter. It
    makes sysfs and the cgroup mounts writable, and adds all of the host's devices. The caller must already have filled
    in the capabilities, which are reduced to those that the node can grant.
    """
    if not keep_seccomp:
        config.seccomp = None
    config.no_new_privileges = False
    available = own_capabilities()
    config.capabilities = [name for name in config.capabilities if name in available]
    config.masked_paths = ()
    config.readonly_paths = ()
    config.device_rules = ["allow a *:* rwm"]
    for position, mount in enumerate(config.mounts):
        if mount.kind in ("sysfs", "cgroup"):
            config.mounts[position] = replace(mount, options=(*mount.options, "rw"))  # the last option wins
    config.devices = _host_devices()


def _host_devices(directory: Path = Path("/dev")) -> list[DeviceNode]:
    """Returns all of the node's devices except those that every container has."""
    found = []
    directories = [directory]
    while directories:
        for entry in sorted(directories.pop().iterdir()):
            is_in_every_container = entry.name in _OWN or (entry.parent == directory and entry.name in _STANDARD)
            if is_in_every_container or entry.is_symlink():
                continue
            if entry.is_dir():
                directories.append(entry)
            elif device := device_at(entry, str(entry)):
                found.append(device)
    return found[:MAX_DEVICES]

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
    """Returns the capabilities that this node can grant. A daemon inside another container lacks some."""
    # With a scope, containers descend from systemd and not from the sandboxed daemon.
    ancestor = "1" if os.environ.get(SCOPE_VARIABLE) else "self"
    for line in Path(f"/proc/{ancestor}/status").read_text(encoding="ascii").splitlines():
        if line.startswith("CapPrm:"):
            mask = int(line.split()[1], 16)
            return frozenset(name for name, number in NUMBERS.items() if mask >> number & 1)
    return frozenset(NUMBERS)


def unconfine(config: ContainerConfig, *, keep_seccomp: bool = False) -> None:
    """Removes the confinement from a configuration whose capabilities are already filled in."""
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

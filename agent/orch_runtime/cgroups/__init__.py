"""The cgroup interface and its back ends: v1, v2 and a fallback without cgroups."""

from __future__ import annotations

import os

from orch_kernel import KernelError
from orch_kernel.user_namespace import in_user_namespace
from orch_runtime.cgroups.interface import CgroupBackend
from orch_runtime.cgroups.none import NoCgroups
from orch_runtime.cgroups.v1 import CgroupV1
from orch_runtime.cgroups.v2 import CgroupV2
from orch_runtime.errors import SupervisorRefused
from orch_runtime.log import WARNING, log


def read_cgroup_mounts() -> tuple[dict[str, str], str]:
    """Returns the v1 mount points by controller, and the cgroup2 mount point (empty if there is none)."""
    controllers: dict[str, str] = {}
    unified = ""
    with open("/proc/self/mountinfo", encoding="utf-8", errors="surrogateescape") as file:
        for line in file:
            left, _, right = line.partition(" - ")
            kind, _, options = right.split(" ", 2)
            path = left.split(" ")[4]
            if kind == "cgroup2":
                unified = unified or path
            elif kind == "cgroup":
                for option in options.strip().split(","):
                    controllers.setdefault(option, path)
    return controllers, unified


def open_backend(parent: str) -> CgroupBackend:
    """Returns the cgroup back end for this host, after creating the cgroup `parent` (such as /orch/node).

    In a user namespace where cgroups cannot be created, it falls back to NoCgroups.

    Raises:
        SupervisorRefused: No usable hierarchy is mounted.
    """
    try:
        return _open_hierarchy(parent)
    except (OSError, KernelError, SupervisorRefused) as error:
        if not in_user_namespace():
            raise
        log(WARNING, "cgroups.unavailable", error=error, effect="containers run without limits")
        return NoCgroups()


def _open_hierarchy(parent: str) -> CgroupBackend:
    """Returns the back end for the host's cgroup version.

    Raises:
        SupervisorRefused: No usable hierarchy is mounted.
        KernelError, OSError: `parent` cannot be created.
    """
    controllers, unified = read_cgroup_mounts()
    if "memory" in controllers or "pids" in controllers:
        return CgroupV1(controllers, parent)
    if unified and os.path.exists(f"{unified}/cgroup.controllers"):
        return CgroupV2(unified, parent)
    raise SupervisorRefused(
        "no cgroup controllers are mounted: mount cgroup2 on /sys/fs/cgroup, or v1 controllers below it"
    )


__all__ = ["CgroupBackend", "open_backend", "read_cgroup_mounts"]

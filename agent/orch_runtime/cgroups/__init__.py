"""Control groups: one interface; back ends for v1 controllers, pure v2, and where none may be made."""

from __future__ import annotations

import os

from orch_kernel import KernelError
from orch_kernel.user_namespace import in_user_namespace
from orch_runtime.cgroups.interface import CgroupBackend
from orch_runtime.errors import SupervisorRefused
from orch_runtime.log import WARNING, log


def read_cgroup_mounts() -> tuple[dict[str, str], str]:
    """Return (v1 controller to mount point, cgroup2 mount point or "") from /proc/self/mountinfo."""
    controllers: dict[str, str] = {}
    unified = ""
    with open("/proc/self/mountinfo", encoding="utf-8", errors="surrogateescape") as file:
        for line in file:
            left, _, right = line.partition(" - ")
            kind, _, options = right.split(" ", 2)
            place = left.split(" ")[4]
            if kind == "cgroup2":
                unified = unified or place
            elif kind == "cgroup":
                for option in options.strip().split(","):
                    controllers.setdefault(option, place)
    return controllers, unified


def open_backend(parent: str) -> CgroupBackend:
    """Return the back end for this host with `parent` ("/orch/node") made in every hierarchy it uses.

    In a user namespace, where no group can be made, it is the one that does without.

    Raises:
        SupervisorRefused: no usable hierarchy is mounted.
    """
    try:
        return open_hierarchy(parent)
    except (OSError, KernelError, SupervisorRefused) as error:
        if not in_user_namespace():
            raise
        from orch_runtime.cgroups.none import NoCgroups  # noqa: PLC0415 -- see open_hierarchy

        log(WARNING, f"supervisor: containers have no control groups, and no limits: {error}")
        return NoCgroups()


def open_hierarchy(parent: str, more: tuple[str, ...] = ()) -> CgroupBackend:
    """Return the back end of the version that this host has; `more` names further v1 controllers to use.

    Raises:
        SupervisorRefused: no usable hierarchy is mounted.
        KernelError, OSError: `parent` cannot be made.
    """
    # One of the two is needed, and the OCI command line waits for every module.
    controllers, unified = read_cgroup_mounts()
    if "memory" in controllers or "pids" in controllers:
        from orch_runtime.cgroups.v1 import CgroupV1  # noqa: PLC0415

        return CgroupV1(controllers, parent, more)
    if unified and os.path.exists(f"{unified}/cgroup.controllers"):
        from orch_runtime.cgroups.v2 import CgroupV2  # noqa: PLC0415

        return CgroupV2(unified, parent)
    raise SupervisorRefused(
        "no cgroup controllers are mounted: mount cgroup2 on /sys/fs/cgroup, or v1 controllers below it"
    )


__all__ = ["CgroupBackend", "open_backend", "open_hierarchy", "read_cgroup_mounts"]

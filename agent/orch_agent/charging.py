"""Accounts for and limits the memory that the agent's helper processes use.

A helper either joins the cgroup of the task or team quota that it works for, or sets a resource limit on itself.
"""

from __future__ import annotations

import errno
import resource
from collections.abc import Sequence
from pathlib import Path

MEMORY_BYTES_MAX = 2 << 30


def prefer_for_oom_kill() -> None:
    """Makes the kernel kill this process before any task or daemon when memory runs out."""
    Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")


def limit_memory() -> None:
    """Caps the memory of this process and of each of its children at `MEMORY_BYTES_MAX`, with RLIMIT_DATA.

    This protects the node from a helper that no quota's cgroup limits. The process also becomes the OOM killer's first
    choice.
    """
    prefer_for_oom_kill()
    _, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if not 0 <= hard <= MEMORY_BYTES_MAX:
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, hard))


def charge_to(cgroups: Sequence[str]) -> None:
    """Moves this process into the given cgroups, so that its memory counts against their limits.

    `cgroups` are directories that the supervisor has named. Memory that was allocated earlier stays charged to the old
    cgroup.

    Raises:
        OSError: a cgroup no longer exists.
    """
    for cgroup in cgroups:
        # If the cgroup reaches its limit, the kernel should kill this process rather than one of the task's.
        prefer_for_oom_kill()
        try:
            Path(cgroup, "cgroup.procs").write_text("0", encoding="ascii")
        except OSError as error:
            # EBUSY means that a privileged container has created child cgroups. It can escape its limits anyway.
            if error.errno != errno.EBUSY:
                raise

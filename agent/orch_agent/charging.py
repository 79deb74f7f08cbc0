"""Charges the memory that a helper process fills to the task or the quota that it works for, or limits it."""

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
    """Limits this process, which no quota's cgroup holds, and each program that it starts."""
    prefer_for_oom_kill()
    _, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if not 0 <= hard <= MEMORY_BYTES_MAX:
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, hard))


def charge_to(cgroups: Sequence[str]) -> None:
    """Moves this process into the cgroup directories that the supervisor named. Earlier allocations do not move.

    Raises:
        OSError: the cgroup no longer exists.
    """
    for cgroup in cgroups:
        # At the limit, the kernel kills this process rather than one of the task's.
        prefer_for_oom_kill()
        try:
            Path(cgroup, "cgroup.procs").write_text("0", encoding="ascii")
        except OSError as error:
            if error.errno != errno.EBUSY:  # a privileged container has divided its cgroup, and can escape it anyway
                raise

"""Charges the memory that a helper process fills to the task or the quota that it works for, or limits it."""

from __future__ import annotations

import errno
import resource
from collections.abc import Sequence
from pathlib import Path

MEMORY_BYTES_MAX = 2 << 30


def limit_memory() -> None:
    """Limits this process, which no quota's cgroup holds, and each program that it starts."""
    Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")  # killed before any task or daemon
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
        Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")
        try:
            Path(cgroup, "cgroup.procs").write_text("0", encoding="ascii")
        except OSError as error:
            if error.errno != errno.EBUSY:  # a privileged container has divided its cgroup, and can escape it anyway
                raise

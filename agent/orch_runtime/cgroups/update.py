"""Updates the limits of a running container."""

from __future__ import annotations

import errno

from orch_kernel import KernelError
from orch_runtime.errors import SupervisorRefused

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.cgroups.interface import CgroupBackend
    from orch_runtime.plan import LimitsPlan

_MIB = 1 << 20


def change_limits(cgroups: CgroupBackend, name: str, limits: LimitsPlan) -> list[str]:
    """Changes a cgroup's limits and returns any warnings.

    A memory limit below current usage is rejected up front, because cgroup v2 would accept it and invoke the OOM
    killer.

    Raises:
        SupervisorRefused: Memory usage exceeds the new limit.
    """
    requested = limits.get("memory_bytes", -1)
    used = cgroups.memory_in_use(name) if requested > 0 else 0
    if used > requested > 0:
        raise _limit_too_low(used, requested)
    try:
        return cgroups.set_limits(name, limits)
    except KernelError as error:
        if error.number == errno.EBUSY and requested > 0:
            raise _limit_too_low(cgroups.memory_in_use(name), requested) from error
        raise


def _limit_too_low(used: int, requested: int) -> SupervisorRefused:
    return SupervisorRefused(
        f"it uses {used / _MIB:.0f} MiB of memory, and the new limit is {requested / _MIB:.0f} MiB"
    )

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
    wanted = limits.get("memory_bytes", -1)
    held = cgroups.memory_held(name) if wanted > 0 else 0
    if held > wanted > 0:
        raise _too_little(held, wanted)
    try:
        return cgroups.set_limits(name, limits)
    except KernelError as error:
        if error.number == errno.EBUSY and wanted > 0:
            raise _too_little(cgroups.memory_held(name), wanted) from error
        raise


def _too_little(held: int, wanted: int) -> SupervisorRefused:
    return SupervisorRefused(f"it uses {held / _MIB:.0f} MiB of memory, and the new limit is {wanted / _MIB:.0f} MiB")

"""Sends signals to the processes of a container."""

from __future__ import annotations

import os
import signal

from orch_kernel.descriptors import pidfd_send_signal
from orch_runtime import names
from orch_runtime.errors import InvalidConfig, WrongState

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.cgroups import CgroupBackend
    from orch_runtime.supervisor.container import Container


def check_has_processes(container: Container) -> None:
    """Raises WrongState if a container has exited or has not started yet."""
    if container.status == names.STATUS_EXITED:
        raise WrongState(f"container {container.id} has exited")
    if not container.cgroup:
        # The container has no PID or cgroup yet. Signalling PID 0 would hit the supervisor's own process group, and the
        # empty cgroup name refers to the parent of all containers.
        raise WrongState(f"container {container.id} has not started yet; try again")


def send_signal(cgroups: CgroupBackend, container: Container, number: int, *, all_processes: bool) -> None:
    """Sends a signal to a container's init process, or to all of its processes if `all_processes` is set.

    SIGKILL also works on a paused or frozen container.
    """
    check_has_processes(container)
    if not 1 <= number < signal.NSIG:
        raise InvalidConfig("signal", f"{number} is not a signal")
    if (all_processes or container.freezes) and number == signal.SIGKILL:
        cgroups.kill(container.cgroup)
        return
    targets = cgroups.processes(container.cgroup) if all_processes else [container.pid]
    for pid in targets:
        try:
            if pid == container.pid and container.pidfd >= 0:
                pidfd_send_signal(container.pidfd, number)
            else:
                os.kill(pid, number)
        except ProcessLookupError:
            continue
    if number == signal.SIGKILL and container.status == names.STATUS_PAUSED:
        cgroups.freeze(container.cgroup, frozen=False)

"""Freezes containers for a limited time, so that a client can copy their files.

Unlike a pause, a freeze is not a status and is never stored. It ends at its deadline, with the client's connection, or
with the supervisor: a new one thaws every container whose status is "running".
"""

from __future__ import annotations

from orch_kernel import KernelError
from orch_runtime import names
from orch_runtime.errors import WrongState
from orch_runtime.supervisor.failures import RETRY_S, log_failure

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from orch_runtime.supervisor.container import Container
    from orch_runtime.supervisor.core import Supervisor

_POLL_S = 0.005


class Freeze:
    """One client's freeze of some containers. Several can overlap.

    Raises:
        WrongState: a container is still starting.
        KernelError: this node cannot freeze containers.
    """

    def __init__(self, supervisor: Supervisor, containers: list[Container], timeout_ms: int) -> None:
        for container in containers:
            if container.status not in (names.STATUS_RUNNING, names.STATUS_PAUSED):
                raise WrongState(f"container {container.id} has not started yet")
        self._supervisor = supervisor
        self._containers = containers
        self._deadline = supervisor.loop.after(timeout_ms / 1000, self.end)
        self.has_ended = False
        for container in containers:
            container.freezes += 1
        try:
            for container in containers:
                supervisor.cgroups.freeze(container.cgroup, frozen=True)
        except KernelError:
            self.end()
            raise

    def confirm(self, done: Callable[[], None]) -> None:
        """Calls `done` once the kernel has stopped every process, or the freeze has ended."""
        cgroups = self._supervisor.cgroups
        alive = [each for each in self._containers if each.status != names.STATUS_EXITED]
        pending = [each for each in alive if not cgroups.is_frozen(each.cgroup)]
        if self.has_ended or not pending:
            done()
            return
        self._supervisor.loop.after(_POLL_S, lambda: self.confirm(done))
        for container in pending:
            cgroups.freeze(container.cgroup, frozen=True)  # cgroup v1 can miss a process until it is asked again

    def end(self) -> None:
        """Thaws the containers, unless that has happened."""
        if self.has_ended:
            return
        self.has_ended = True
        self._deadline.cancel()
        for container in self._containers:
            container.freezes -= 1
            _thaw(self._supervisor, container)


def thaw_all(supervisor: Supervisor) -> None:
    """Thaws every container that is not paused. A supervisor does this when it starts and when it stops serving."""
    for container in supervisor.alive():
        container.freezes = 0
        _thaw(supervisor, container)


def _thaw(supervisor: Supervisor, container: Container) -> None:
    if container.freezes or container.status != names.STATUS_RUNNING:
        return
    try:
        supervisor.cgroups.freeze(container.cgroup, frozen=False)
    except KernelError as error:
        log_failure("container.thaw_failed", error, container=container.id, retry=True)
        supervisor.loop.after(RETRY_S, lambda: _thaw(supervisor, container))

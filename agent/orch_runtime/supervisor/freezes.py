"""Freezes containers for a limited time, so that a client can take a consistent copy of their files.

Unlike a pause, a freeze does not change the container's status and is never stored. It ends at its deadline, when the
client disconnects, or when the supervisor restarts: a new supervisor thaws every container whose status is "running".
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
    """A temporary freeze of some containers' cgroups, requested by one client.

    Creating the object freezes the containers, and they are thawed by `end` or after `timeout_ms`. Freezes can overlap,
    and a container stays frozen until its last freeze has ended.

    Raises:
        WrongState: A container is still starting.
        KernelError: This node cannot freeze containers.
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
        """Polls until the kernel has frozen every process of the containers, and then calls `done`.

        `done` is also called if the freeze ends first.
        """
        cgroups = self._supervisor.cgroups
        alive = [each for each in self._containers if each.status != names.STATUS_EXITED]
        pending = [each for each in alive if not cgroups.is_frozen(each.cgroup)]
        if self.has_ended or not pending:
            done()
            return
        self._supervisor.loop.after(_POLL_S, lambda: self.confirm(done))
        for container in pending:
            # On cgroup v1, the freezer can miss a process until the request is repeated.
            cgroups.freeze(container.cgroup, frozen=True)

    def end(self) -> None:
        """Ends the freeze and thaws its containers, except those that are paused or in another freeze.

        It is idempotent.
        """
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

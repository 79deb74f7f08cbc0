"""Limits how many containers start at the same time."""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from orch_kernel.loop import Loop, Timer
    from orch_runtime.supervisor.container import Container

MAX_IN_FLIGHT = 6
#: A start that takes longer waits for something, such as a file system that hangs. It continues without its permit.
_PERMIT_S = 2.0


class StartQueue:
    """The containers that wait for a start permit, and those that hold one."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._queue: list[tuple[Container, Callable[[], None]]] = []
        #: The containers that hold one of the MAX_IN_FLIGHT start permits, and the timers that take them away.
        self._starting: dict[Container, Timer] = {}

    def add(self, container: Container, create: Callable[[], None]) -> None:
        """Calls `create` once the container has a permit, which may be at once."""
        self._queue.append((container, create))
        self._start_queued()

    def _start_queued(self) -> None:
        while self._queue and len(self._starting) < MAX_IN_FLIGHT:
            container, create = self._queue.pop(0)
            self._take_permit(container)
            create()

    def _take_permit(self, container: Container) -> None:
        self._starting[container] = self._loop.after(_PERMIT_S, lambda: self.release_permit(container))

    def release_permit(self, container: Container) -> None:
        """Passes a container's permit, if it still has one, to the next in the queue."""
        if container in self._starting:
            self._starting.pop(container).cancel()
        if self._queue:
            # Not a direct call: a long queue of starts that all fail would exceed the recursion limit.
            self._loop.after(0, self._start_queued)

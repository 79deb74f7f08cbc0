"""Limits how many containers start at the same time."""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from orch_kernel.loop import Loop, Timer
    from orch_runtime.supervisor.container import Container

MAX_IN_FLIGHT = 6
#: How long a start may keep its permit. A start that takes longer is blocked on something, such as a hung file system.
#: It continues without its permit, so that other containers can start.
_PERMIT_S = 2.0


class StartQueue:
    """A queue that lets at most `MAX_IN_FLIGHT` containers start at the same time, by handing out start permits."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._queue: list[tuple[Container, Callable[[], None]]] = []
        #: The containers that hold one of the MAX_IN_FLIGHT start permits, each with the timer that revokes its permit.
        self._starting: dict[Container, Timer] = {}

    def add(self, container: Container, create: Callable[[], None]) -> None:
        """Queues a container's start, and calls `create` as soon as a start permit is free, which may be at once."""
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
        """Frees a container's start permit, if it still has one, so that the next queued container can start."""
        if container in self._starting:
            self._starting.pop(container).cancel()
        if self._queue:
            # Not a direct call: a long queue of starts that all fail would exceed the recursion limit.
            self._loop.after(0, self._start_queued)

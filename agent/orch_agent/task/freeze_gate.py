"""Mutual exclusion between freezing tasks for a volume snapshot and operations that need those tasks thawed.

Starting a container, or copying files into one, would write to the volume during the freeze. A hook or a graceful stop
would use up its timeout while the container is frozen.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

from orch_proto.objects_pb2 import Task
from orch_support.waiting import wait_until

type TaskFilter = Callable[[Task], bool]


class FreezeGate:
    """A lock between snapshot freezes and the operations on a task that need it thawed, such as a start or a stop.

    Whichever side begins first makes the other side wait. A freeze that is itself still waiting does not delay any
    operation.
    """

    def __init__(self) -> None:
        self._freezes: list[TaskFilter] = []
        self._busy: dict[object, Task] = {}
        self._changed = asyncio.Event()

    @asynccontextmanager
    async def thawed(self, task: Task) -> AsyncIterator[None]:
        """Waits until a task is not frozen for a snapshot, and makes new freezes of it wait during the block."""
        await wait_until(lambda: not any(covers(task) for covers in self._freezes), self._changed)
        key = object()
        self._busy[key] = task
        try:
            yield
        finally:
            del self._busy[key]
            self._changed.set()

    async def wait_until_idle(self, covers: TaskFilter) -> None:
        """Waits until none of the tasks that the filter `covers` matches is inside a `thawed` block."""
        await wait_until(lambda: not any(map(covers, self._busy.values())), self._changed)

    @contextmanager
    def closed(self, covers: TaskFilter) -> Iterator[None]:
        """Marks the tasks that `covers` matches as frozen during the block, so that `thawed` waits for the block's end.

        Enter the block directly after `wait_until_idle`, with no ``await`` in between.
        """
        self._freezes.append(covers)
        try:
            yield
        finally:
            self._freezes.remove(covers)
            self._changed.set()

"""Keeps a snapshot's freeze apart from the work on a task that must not overlap with it.

A container that starts, or a copy into one, would write to the volume during the freeze. A hook or a stop would spend
its time limit frozen.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

from orch_proto.objects_pb2 import Task
from orch_support.waiting import wait_until

TaskFilter = Callable[[Task], bool]


class FreezeGate:
    """Whichever begins first makes the other wait. A freeze that is still waiting delays nothing."""

    def __init__(self) -> None:
        self._freezes: list[TaskFilter] = []
        self._busy: dict[object, Task] = {}
        self._changed = asyncio.Event()

    @asynccontextmanager
    async def thawed(self, task: Task) -> AsyncIterator[None]:
        """Waits until no freeze covers a task, and keeps it so during the block."""
        await wait_until(lambda: not any(covers(task) for covers in self._freezes), self._changed)
        key = object()
        self._busy[key] = task
        try:
            yield
        finally:
            del self._busy[key]
            self._changed.set()

    async def wait_until_idle(self, covers: TaskFilter) -> None:
        """Returns once none of these tasks has to stay thawed."""
        await wait_until(lambda: not any(map(covers, self._busy.values())), self._changed)

    @contextmanager
    def closed(self, covers: TaskFilter) -> Iterator[None]:
        """Makes the work on these tasks wait during the block. Enter it directly after `wait_until_idle`."""
        self._freezes.append(covers)
        try:
            yield
        finally:
            self._freezes.remove(covers)
            self._changed.set()

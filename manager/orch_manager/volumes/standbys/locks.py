"""Lets one operation at a time work with the snapshots of a volume."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from functools import partial

from orch_rpc.errors import FailedPrecondition


class SnapshotLocks:
    """Moves and failovers come first. They interrupt the leader's own work, because a first copy can take hours."""

    def __init__(self) -> None:
        self._held: set[str] = set()
        self._background: dict[str, asyncio.Task[None]] = {}
        #: Receives the volumes of each move or failover that ends.
        self.on_release: Callable[[Collection[str]], None] = lambda _volumes: None

    @asynccontextmanager
    async def hold(self, what: str, volumes: Collection[str]) -> AsyncIterator[None]:
        """Ends the leader's copy or deletion of the volumes' snapshots, and starts no other until the block ends.

        Read the group inside the block, because its standby may change until then.

        Raises:
            FailedPrecondition: another move or failover has one of the volumes.
        """
        if not self._held.isdisjoint(volumes):
            raise FailedPrecondition(what, "it is being moved or failed over", "try again when that has finished")
        self._held.update(volumes)
        try:
            if tasks := self.interrupt(volumes):
                await asyncio.wait(tasks)
            yield
        finally:
            self._held.difference_update(volumes)
            self.on_release(volumes)

    def interrupt(self, volumes: Collection[str]) -> set[asyncio.Task[None]]:
        """Cancels the leader's own work with the volumes, and returns its tasks."""
        tasks = {self._background[volume] for volume in volumes if volume in self._background}
        for task in tasks:
            task.cancel()
        return tasks

    def are_free(self, volumes: Collection[str]) -> bool:
        """Returns whether nothing works with the volumes' snapshots."""
        return not any(volume in self._held or volume in self._background for volume in volumes)

    def give_to(self, task: asyncio.Task[None], volumes: Collection[str]) -> None:
        """Locks free volumes until a task of the leader ends. `hold` cancels that task."""
        self._background.update(dict.fromkeys(volumes, task))
        task.add_done_callback(partial(self._free, volumes))

    def _free(self, volumes: Collection[str], _task: asyncio.Task[None]) -> None:
        for volume in volumes:
            del self._background[volume]

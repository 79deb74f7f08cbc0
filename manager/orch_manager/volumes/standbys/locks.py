"""Keeps the leader's scheduled work on a volume's snapshots out of the way of moves and failovers."""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from orch_manager.store.tables import StoreReader
from orch_proto.objects_pb2 import Operation

#: The operations that work with snapshots. Standbys continue to be updated during the others.
_SNAPSHOT_KINDS: Final = (Operation.KIND_MOVE, Operation.KIND_FAILOVER, Operation.KIND_SNAPSHOT)


class SnapshotLocks:
    """Tracks the asyncio tasks that send or delete snapshots, at most one for each volume.

    That work has no `Operation` record and locks no operation out. An operation interrupts it instead, because a first
    copy can take hours.
    """

    def __init__(self, reader: StoreReader) -> None:
        self._reader = reader
        self._background: dict[str, asyncio.Task[None]] = {}
        #: Called with the volumes of each move or failover that ends.
        self.on_release: Callable[[Collection[str]], None] = lambda _volumes: None

    @asynccontextmanager
    async def take_over(self, volumes: Collection[str]) -> AsyncIterator[None]:
        """Ends the scheduled work on the volumes of an operation. Its record keeps new work from starting."""
        try:
            if tasks := self.interrupt(volumes):
                await asyncio.wait(tasks)
            yield
        finally:
            self.on_release(volumes)

    def interrupt(self, volumes: Collection[str]) -> set[asyncio.Task[None]]:
        """Cancels the background tasks that send or delete the volumes' snapshots, and returns those tasks."""
        tasks = {self._background[volume] for volume in volumes if volume in self._background}
        for task in tasks:
            task.cancel()
        return tasks

    def are_free(self, volumes: Collection[str]) -> bool:
        """Returns whether no background task or operation is using the volumes' snapshots."""
        operations = (each for volume in volumes for each in self._reader.find(Operation, locks=volume))
        return self._background.keys().isdisjoint(volumes) and all(
            each.kind not in _SNAPSHOT_KINDS for each in operations
        )

    def give_to(self, task: asyncio.Task[None], volumes: Collection[str]) -> None:
        """Locks free volumes until a background task ends. `take_over` cancels that task."""
        self._background.update(dict.fromkeys(volumes, task))
        task.add_done_callback(partial(self._free, volumes))

    def _free(self, volumes: Collection[str], _task: asyncio.Task[None]) -> None:
        for volume in volumes:
            del self._background[volume]

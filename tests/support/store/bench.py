"""A store with a real datastore and log in a temporary directory."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from orch_manager.store.store import Store
from orch_raft.driver import EmbeddedDatastore
from orch_raft.limits import RaftOptions
from support.simulation.virtual_time import untimed_batches


class Clock:
    """A clock that is advanced manually."""

    def __init__(self) -> None:
        self.now_unix_ms = 1_000_000

    def __call__(self) -> int:
        """Returns the current time."""
        return self.now_unix_ms


class StoreBench:
    """A harness that runs successive stores on the same directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.clock = Clock()

    def store(self, options: RaftOptions | None = None) -> Store:
        """Returns a store that has not been started."""
        return Store(
            lambda machine: EmbeddedDatastore(self.directory, machine, options=options),
            clock_unix_ms=self.clock,
            verify=True,
        )

    def run(self, body: Callable[[Store], Awaitable[None]], options: RaftOptions | None = None) -> None:
        """Runs a coroutine with a started store, then checks that no object was modified in place."""

        async def started() -> None:
            store = self.store(options)
            await store.start()
            try:
                async with asyncio.timeout(50):
                    await body(store)
                store.check_unmodified()
            finally:
                await store.stop()

        with untimed_batches():
            asyncio.run(started())

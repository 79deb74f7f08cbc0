"""Keeps the pool mounted, and keeps room in it for the tasks."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from orch_agent.volumes.store import VolumeStore
from orch_proto import defaults
from orch_support import loggers
from orch_support.waiting import until_tick_s

_log = loggers.get("volumes")
#: A multiple of the other checks' interval, so that an idle node wakes no more often.
_INTERVAL_S: Final = 2 * defaults.NODE_CHECK_INTERVAL_MS / 1000
#: The next look at the free space comes before a writer at this speed could have filled it.
_FASTEST_BYTES_PER_S: Final = 8 * 1024 * defaults.MIB
_SHORTEST_WAIT_S: Final = 0.05
_LONGEST_WAIT_S: Final = 1.0


class PoolMonitor:
    """Watches the pool of a `VolumeStore`. `mounting_tasks` returns the tasks that mount a volume, in any thread."""

    def __init__(self, store: VolumeStore, mounting_tasks: Callable[[str], Sequence[str]]) -> None:
        self._store = store
        self._pool = store.pool
        self._mounting_tasks = mounting_tasks
        #: See `NodeDescription.btrfs_problem`.
        self.problem = self._pool.problem()

    async def run(self, on_change: Callable[[], None]) -> None:
        """Runs until cancelled, and calls `on_change` whenever `problem` changes."""
        loop = asyncio.get_running_loop()
        used = asyncio.Event()
        stop = threading.Event()
        # Growth must wait neither for the event loop nor for a shared thread.
        own_thread = ThreadPoolExecutor(1, thread_name_prefix="pool")
        watching = None

        def note_use() -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(used.set)

        self._pool.on_use = note_use
        try:
            while True:
                used.clear()
                exists, problem = await asyncio.to_thread(self._read)
                if exists and watching is None:
                    watching = own_thread.submit(self._watch, stop)
                if problem != self.problem:
                    self.problem = problem
                    on_change()
                # A node that could have a pool but needs none has nothing to watch.
                with suppress(TimeoutError):
                    async with asyncio.timeout(until_tick_s(_INTERVAL_S) if exists or problem else None):
                        await used.wait()
        finally:
            stop.set()
            own_thread.shutdown(wait=False)

    def _read(self) -> tuple[bool, str]:
        exists = False
        with suppress(OSError):  # the problem says so
            exists = self._pool.exists()
        return exists, self._pool.problem()

    def _watch(self, stop: threading.Event) -> None:
        wait_s = 0.0
        has_failed = False
        while not stop.wait(wait_s):
            try:
                wait_s = self.check()
                has_failed = False
            except Exception as error:  # without this loop, the pool would fill up
                if not has_failed:
                    _log.exception("pool.check_failed", error)
                wait_s, has_failed = _LONGEST_WAIT_S, True

    def check(self) -> float:
        """Mounts the pool and makes room in it. Returns the seconds until the next check."""
        if not self._pool.mount():
            return _INTERVAL_S
        self._pool.grow()
        free_bytes = self._pool.free_bytes()
        can_grow = self._pool.is_file() and not self._pool.growth_problem
        if free_bytes < self._pool.reserve_bytes() and not can_grow:
            self._drop_snapshots()
            return _LONGEST_WAIT_S
        return min(max(free_bytes / _FASTEST_BYTES_PER_S, _SHORTEST_WAIT_S), _LONGEST_WAIT_S)

    def _drop_snapshots(self) -> None:
        """Deletes the snapshots of the volumes that run here, whose standbys then need a full copy.

        Any other snapshot may be a standby, even beside a copy of its volume.
        """
        for volume in self._pool.volumes_with_snapshots():
            is_replaced = self._store.is_kept(volume) or self._store.stale_below(volume)
            if is_replaced or not self._mounting_tasks(volume):
                continue
            before = self._pool.snapshots(volume)
            for snapshot_id in before:
                # A new snapshot holds little, and a standby or a move is about to send it.
                if self._pool.snapshot_age_s(volume, snapshot_id) >= defaults.POOL_NEW_SNAPSHOT_MS / 1000:
                    self._pool.delete_snapshot(volume, snapshot_id)
            if not set(before).issubset(self._pool.snapshots(volume)):
                _log.warning("pool.snapshots_dropped", volume=volume)
                self._pool.reclaim()

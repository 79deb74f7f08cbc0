"""Keeps the node's btrfs pool mounted, and keeps enough free space in it for the tasks that write to it."""

import asyncio
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from orch_agent.host.disk_probe import DiskProbe
from orch_agent.volumes.store import VolumeStore
from orch_proto import defaults
from orch_support import loggers
from orch_support.waiting import until_tick_s

_log = loggers.get("volumes")
#: How often the pool's state is checked. It is a multiple of the interval of the node's other checks, so that an idle
#: node does not wake up more often.
_INTERVAL_S: Final = 2 * defaults.NODE_CHECK_INTERVAL_MS / 1000
#: How often a node without leases writes to its pool to test the disk. A node with leases does so for each renewal.
_PROBE_INTERVAL_S: Final = 5 * _INTERVAL_S
#: The highest assumed write speed. The free space is checked again before a writer at this speed could fill it.
_FASTEST_BYTES_PER_S: Final = 8 * 1024 * defaults.MIB
_SHORTEST_WAIT_S: Final = 0.05
_LONGEST_WAIT_S: Final = 1.0


class PoolMonitor:
    """Monitors the node's btrfs pool: keeps it mounted, grows it or drops snapshots, and tracks whether it is usable.

    `mounting_tasks` returns the tasks that mount a volume, and may be called from any thread.
    """

    def __init__(self, store: VolumeStore, mounting_tasks: Callable[[str], Sequence[str]]) -> None:
        self._store = store
        self._pool = store.pool
        self._mounting_tasks = mounting_tasks
        #: Why the node cannot put volumes on btrfs, or "" if it can. Reported as `NodeDescription.btrfs_problem`.
        self.problem = self._pool.problem()
        #: Its failure is reported as `NodeDescription.pool_failure`.
        self.probe = DiskProbe(f"the btrfs pool {self._pool.path}", self._write_probe)

    async def run(self, on_change: Callable[[], None]) -> None:
        """Monitors the pool until it is cancelled. Calls `on_change` when `problem` or `probe.failure` changes."""
        loop = asyncio.get_running_loop()
        used = asyncio.Event()
        stop = threading.Event()
        # The pool gets its own thread, because its growth must not wait for the event loop or a shared thread.
        own_thread = ThreadPoolExecutor(1, thread_name_prefix="pool")
        watching = None

        def note_use() -> None:
            with suppress(RuntimeError):  # The event loop may already be closed.
                loop.call_soon_threadsafe(used.set)

        self._pool.on_use = note_use
        self.probe.on_change = on_change
        try:
            while True:
                used.clear()
                exists, problem = await asyncio.to_thread(self._read)
                await self.probe.check(max_age_s=_PROBE_INTERVAL_S)
                if exists and watching is None:
                    watching = own_thread.submit(self._watch, stop)
                if problem != self.problem:
                    self.problem = problem
                    on_change()
                # A node that could have a pool but has none yet needs no periodic check, so it waits for the pool's
                # first use.
                needs_checks = exists or problem or self.probe.failure
                with suppress(TimeoutError):
                    async with asyncio.timeout(until_tick_s(_INTERVAL_S) if needs_checks else None):
                        await used.wait()
        finally:
            stop.set()
            own_thread.shutdown(wait=False)

    def _write_probe(self) -> bool:
        if self._pool.exists():
            return self._pool.write_probe()
        # A node needs no pool unless it has a volume whose data was in one.
        return not any(map(self._store.is_subvolume, self._store.names()))

    def _read(self) -> tuple[bool, str]:
        exists = False
        with suppress(OSError):  # `Pool.problem` reports this error.
            exists = self._pool.exists()
        return exists, self._pool.problem()

    def _watch(self, stop: threading.Event) -> None:
        wait_s = 0.0
        has_failed = False
        while not stop.wait(wait_s):
            try:
                wait_s = self.check()
                has_failed = False
            except OSError as error:
                if not has_failed:
                    _log.warning("pool.check_failed", why=str(error))
                wait_s, has_failed = _LONGEST_WAIT_S, True
            except Exception as error:  # The loop must survive any error, or the pool would fill up.
                if not has_failed:
                    _log.exception("pool.check_failed", error)
                wait_s, has_failed = _LONGEST_WAIT_S, True

    def check(self) -> float:
        """Mounts the pool, and grows it or drops snapshots if it is low on space.

        Returns the number of seconds until the next check is due.
        """
        if not self._pool.mount():
            return _INTERVAL_S
        self._pool.grow()
        free_bytes = self._pool.free_bytes()
        can_grow = self._pool.is_loopback_image() and not self._pool.growth_problem
        if free_bytes < self._pool.reserve_bytes() and not can_grow:
            self._drop_snapshots()
            return _LONGEST_WAIT_S
        return min(max(free_bytes / _FASTEST_BYTES_PER_S, _SHORTEST_WAIT_S), _LONGEST_WAIT_S)

    def _drop_snapshots(self) -> None:
        """Frees space in a full pool by deleting the snapshots of the volumes that tasks on this node mount.

        The standbys of those volumes then need a full transfer instead of an incremental one. All other snapshots are
        kept, because each may be a standby, even if this node also has a copy of its volume.
        """
        for volume in self._pool.volumes_with_snapshots():
            is_replaced = self._store.is_kept(volume) or self._store.stale_below(volume)
            if is_replaced or not self._mounting_tasks(volume):
                continue
            before = self._pool.snapshots(volume)
            for snapshot_id in before:
                # Keep a new snapshot: it takes little space, and is about to be sent for a standby or a move.
                if self._pool.snapshot_age_s(volume, snapshot_id) >= defaults.POOL_NEW_SNAPSHOT_MS / 1000:
                    self._pool.delete_snapshot(volume, snapshot_id)
            if not set(before).issubset(self._pool.snapshots(volume)):
                _log.warning("pool.snapshots_dropped", volume=volume)
                self._pool.reclaim()

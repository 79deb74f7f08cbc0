"""Tests whether the disk of the node's btrfs pool works, by writing to the pool. See decision 121."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from orch_agent.volumes.store import VolumeStore
from orch_proto import defaults
from orch_support import loggers
from orch_support.units import format_duration_ms

_log = loggers.get("volumes")
#: How long a check waits for its write. The result of a slower write is used by a later check.
_WRITE_WAIT_S: Final = 0.25
#: The errors that mean a lack of resources. The disk itself works, so they are no reason for a failover.
_OUT_OF_RESOURCES: Final = (errno.ENOSPC, errno.EDQUOT, errno.ENOMEM, errno.EMFILE, errno.ENFILE)


class PoolProbe:
    """Finds out whether the node's pool is dead, read-only, missing or hanging. A full or slow pool has not failed."""

    def __init__(self, store: VolumeStore) -> None:
        self._store = store
        #: Which pool has failed and how, or "" if it works. Reported as `NodeDescription.pool_failure`.
        self.failure = ""
        #: Called whenever `failure` changes.
        self.on_change: Callable[[], None] = lambda: None
        # A failing disk can block all shared threads, and the probe must neither wait for them nor add to them.
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="pool-probe")
        self._write: asyncio.Future[str] | None = None
        self._write_started_s = 0.0
        self._name = f"the btrfs pool {store.pool.path}"

    async def check(self, *, max_age_s: float = 0) -> bool:
        """Starts a synced write to the pool unless one is still pending, and returns whether the pool works.

        It waits only briefly for the write, so that a saturated disk does not delay the renewal of leases. No new
        write starts if the pool works and the last write is less than `max_age_s` old.
        """
        loop = asyncio.get_running_loop()
        is_due = self.failure or loop.time() - self._write_started_s >= max_age_s
        if self._write is None or (self._write.done() and is_due):
            self._write_started_s = loop.time()
            self._write = loop.run_in_executor(self._thread, self._try_write)
            self._write.add_done_callback(lambda write: self._record(write.result()))
        await asyncio.wait([self._write], timeout=_WRITE_WAIT_S)
        if not self._write.done() and loop.time() - self._write_started_s >= defaults.POOL_HANG_MS / 1000:
            self._record(f"{self._name} has not completed a write for {format_duration_ms(defaults.POOL_HANG_MS)}")
        return not self.failure

    def _try_write(self) -> str:
        """Writes to the pool, and returns how that has failed or an empty string. Blocks while the disk hangs."""
        pool = self._store.pool
        try:
            if pool.exists():
                is_missing = not pool.write_probe()
            else:  # A node needs no pool unless it has a volume whose data was in one.
                is_missing = any(map(self._store.is_subvolume, self._store.names()))
        except OSError as error:
            if error.errno in _OUT_OF_RESOURCES:
                return ""
            return f"{self._name} cannot be written ({os.strerror(error.errno or errno.EIO)})"
        return f"{self._name} is missing" if is_missing else ""

    def _record(self, failure: str) -> None:
        if failure == self.failure:
            return
        if failure:
            _log.error("pool.failed", why=failure)
        else:
            _log.info("pool.recovered")
        self.failure = failure
        self.on_change()

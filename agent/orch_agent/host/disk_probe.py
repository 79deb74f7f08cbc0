"""Tests whether the disks under the node's volumes work, by writing to them. See decision 121."""

import asyncio
import errno
import math
import os
import secrets
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from orch_proto import defaults
from orch_support import loggers
from orch_support.units import format_duration_ms

_log = loggers.get("volumes")
#: How long a check waits for its write. The result of a slower write is used by a later check.
_WRITE_WAIT_S: Final = 0.25
#: The errors that mean a lack of resources. The disk itself works, so they are no reason for a failover.
_OUT_OF_RESOURCES: Final = (errno.ENOSPC, errno.EDQUOT, errno.ENOMEM, errno.EMFILE, errno.ENFILE)
#: How often the directory of the plain volumes is written to.
_DIRECTORY_WRITE_INTERVAL_S: Final = 60


class DiskProbe:
    """Finds out whether a disk is dead, read-only, missing or hanging. A full or slow disk has not failed.

    Args:
        name: what messages call the disk.
        write: makes a synced write to the disk. Returns False if the disk is missing, and raises `OSError` if it fails.
    """

    def __init__(self, name: str, write: Callable[[], bool]) -> None:
        self._name = name
        self._write_to_disk = write
        #: Which disk has failed and how, or "" if it works.
        self.failure = ""
        #: Called whenever `failure` changes.
        self.on_change: Callable[[], None] = lambda: None
        # A failing disk can block all shared threads, and the probe must neither wait for them nor add to them.
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="disk-probe")
        self._write: asyncio.Future[str] | None = None
        self._write_started_s = 0.0

    async def check(self, *, max_age_s: float = 0) -> bool:
        """Starts a synced write to the disk unless one is still pending, and returns whether the disk works.

        It waits only briefly for the write, so that a saturated disk does not delay the renewal of leases. No new
        write starts if the disk works and the last write is less than `max_age_s` old.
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
        """Writes to the disk, and returns how that has failed or an empty string. Blocks while the disk hangs."""
        try:
            return "" if self._write_to_disk() else f"{self._name} is missing"
        except OSError as error:
            if error.errno in _OUT_OF_RESOURCES:
                return ""
            return f"{self._name} cannot be written ({os.strerror(error.errno or errno.EIO)})"

    def _record(self, failure: str) -> None:
        if failure == self.failure:
            return
        if failure:
            _log.error("disk.failed", why=failure)
        else:
            _log.info("disk.recovered", disk=self._name)
        self.failure = failure
        self.on_change()


def directory_probe(directory: Path) -> DiskProbe:
    """Returns a probe for the disk of a directory, which writes only once a minute so that an idle disk stays idle.

    The other checks only open the file for writing. That needs no I/O, but fails once the kernel has seen the disk
    fail.
    """
    written_s = -math.inf

    def write() -> bool:
        nonlocal written_s
        descriptor = os.open(directory / ".probe", os.O_WRONLY | os.O_CREAT | os.O_DSYNC, 0o600)
        try:
            if time.monotonic() - written_s >= _DIRECTORY_WRITE_INTERVAL_S:
                os.write(descriptor, secrets.token_bytes(16))
                written_s = time.monotonic()
        finally:
            os.close(descriptor)
        return True

    return DiskProbe(f"the disk of {directory}", write)

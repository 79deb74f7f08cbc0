"""Prepares the daemon's run directory, and locks its state directory and converts old files in it."""

import fcntl
import os
import time
from contextlib import suppress
from pathlib import Path

from orch_kernel.mounts import MS_NODEV, MS_NOSUID, TMPFS_MAGIC, filesystem_magic, mount
from orch_support import loggers

log = loggers.get("orchd")
LOCK_WAIT_S = 5.0
LOCK_POLL_S = 0.02


def ensure_tmpfs(run_dir: Path) -> None:
    """Mounts a tmpfs on the run directory, unless the directory is already on one.

    The run directory contains secrets and must not survive a reboot.
    """
    if filesystem_magic(str(run_dir)) != TMPFS_MAGIC:
        mount("tmpfs", str(run_dir), "tmpfs", MS_NOSUID | MS_NODEV, "mode=0711")
        log.info("run_dir.mounted", path=run_dir, why="it was not on a tmpfs")


def acquire_lock(path: Path) -> bool:
    """Locks the state directory for the lifetime of this process. Returns False if another process holds the lock.

    A recently killed process keeps the lock until its last thread leaves the kernel, which slow disk I/O can delay.
    """
    lock = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    deadline = time.monotonic() + LOCK_WAIT_S
    while True:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() > deadline:
                return False
            time.sleep(LOCK_POLL_S)
        else:
            return True


def convert_old_files(state_dir: Path) -> None:
    """Converts the node's own files that an earlier version of orch stored in another form. It can be repeated."""
    # The directory of `FinishedJobs` had this name before 0.1.0. The rename fails if the new one is already in use.
    with suppress(OSError):
        (state_dir / "completions").rename(state_dir / "finished-jobs")

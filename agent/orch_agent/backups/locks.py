"""Decides when a lock on a repository is stale.

``restic unlock`` cannot decide that for us. It keeps a dead host's lock for 30 minutes, and tests a lock of this host
by sending SIGHUP to its process ID, which may be another process's after a reboot.
"""

from datetime import datetime, timedelta
from typing import Final

import msgspec

from orch_agent.backups.restic import USER
from orch_proto import defaults

#: As in restic, which renews its lock every five minutes.
_EXPIRY: Final = timedelta(minutes=30)


class ResticLock(msgspec.Struct):
    """The output of ``restic cat lock``."""

    time: datetime
    hostname: str = ""
    username: str = ""
    pid: int = 0


def stale_after_s(lock: ResticLock, now: datetime, *, has_exited: bool) -> float | None:
    """Returns how long to wait before a lock is removed, or None if it must stay.

    Args:
        lock: a lock that is in the way of a step.
        now: the present time.
        has_exited: whether its process is known to be gone.
    """
    if has_exited or now - lock.time > _EXPIRY:
        return 0
    if lock.username == USER:
        # The leader runs one step at a time, so it has given up on that one. Its node may not have noticed yet.
        return defaults.BACKUP_LOCK_WAIT_MS / 1000
    return None

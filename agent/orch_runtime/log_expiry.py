"""Records the time up to which the lines of a container's log have been deleted.

The supervisor records this when it rotates a log, and the agent when it deletes log files to free disk space.
"""

import os
import time

#: The name of an empty marker file next to a log's files. Its modification time is the time of the newest deleted line.
EXPIRY_FILE = "expired"


def mark_expired(path: str) -> None:
    """Records that the lines in `path`, the oldest file of a container's log, are about to be deleted.

    The marker file next to it gets the log file's modification time. An empty file is not recorded, and errors are
    ignored.
    """
    marker = os.path.join(os.path.dirname(path), EXPIRY_FILE)
    try:
        status = os.stat(path)
        marked_ns = os.stat(marker).st_mtime_ns if os.path.exists(marker) else 0
        # Keep an existing later mark, unless it is in the future, which means that the clock was ahead.
        if status.st_size and not status.st_mtime_ns < marked_ns <= time.time_ns():
            os.close(os.open(marker, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600))
            os.utime(marker, ns=(status.st_mtime_ns, status.st_mtime_ns))
    except OSError:
        return  # On a full disk, freeing space matters more than the marker.

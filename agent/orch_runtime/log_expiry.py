"""Records up to when a log has lost lines. The supervisor does so when it rotates, and the agent when it makes room."""

import os
import time

#: An empty file beside the log's files. Its modification time is that of the newest lost line.
EXPIRY_FILE = "expired"


def mark_expired(path: str) -> None:
    """Notes that the oldest file of a log is about to be deleted or emptied, if it has any lines."""
    marker = os.path.join(os.path.dirname(path), EXPIRY_FILE)
    try:
        status = os.stat(path)
        marked_ns = os.stat(marker).st_mtime_ns if os.path.exists(marker) else 0
        # A later mark stays, unless it comes from a clock that was ahead.
        if status.st_size and not status.st_mtime_ns < marked_ns <= time.time_ns():
            os.close(os.open(marker, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600))
            os.utime(marker, ns=(status.st_mtime_ns, status.st_mtime_ns))
    except OSError:
        return  # On a full disk, making room matters more.

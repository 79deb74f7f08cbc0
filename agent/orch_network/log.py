"""Logging to standard error for the network process and the proxy."""

from __future__ import annotations

import contextlib
import json
import os
import select
import time

ERROR, WARNING, INFO = 3, 4, 6


def write_event(priority: int, event: str, **values: object) -> None:
    """Logs an event as one line of JSON on standard error. The line is dropped if the write fails or would block.

    If standard error goes to the systemd journal, the line starts with the syslog priority (``sd-daemon(3)``) and has
    no timestamp.
    """
    record = {"event": event} | {key: str(value) for key, value in values.items()}
    with contextlib.suppress(OSError):
        status = os.fstat(2)
        if os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}":
            line = f"<{priority}>network: {json.dumps(record)}"
        else:
            line = json.dumps({"time": round(time.time(), 3), **record})
        _, writable, _ = select.select([], [2], [], 0)
        if writable:
            os.write(2, f"{line}\n".encode())

"""Log lines of the network process and the proxy, on standard error."""

from __future__ import annotations

import contextlib
import json
import os
import time

ERROR, WARNING, INFO = 3, 4, 6


def write_event(priority: int, event: str, **values: object) -> None:
    """Write one line of JSON, or drop it if it cannot be written.

    A line for the journal starts with its syslog priority (``sd-daemon(3)``) and has no time of its own.
    """
    record = {"event": event} | {key: str(value) for key, value in values.items()}
    with contextlib.suppress(OSError):
        status = os.fstat(2)
        if os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}":
            line = f"<{priority}>network: {json.dumps(record)}"
        else:
            line = json.dumps({"time": round(time.time(), 3), **record})
        os.write(2, f"{line}\n".encode())

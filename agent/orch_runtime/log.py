"""Logging to standard error for the keeper and the supervisor.

Under systemd, standard error goes to journald, which reads a line's priority from a prefix (``sd-daemon(3)``). Lines
without a prefix, such as tracebacks, get the unit's default priority, which is error.
"""

from __future__ import annotations

import os
import sys
import time

ERROR, WARNING, INFO = 3, 4, 6


def logs_to_journal() -> bool:
    """Returns whether standard error is connected to the journal (``JOURNAL_STREAM`` in ``systemd.exec(5)``)."""
    status = os.fstat(2)
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def log(priority: int, event: str, **values: object) -> None:
    """Logs an event and its ``key=value`` fields as one line on standard error. `priority` is a syslog priority."""
    text = " ".join(["runtime", event, *(f"{key}={_format_value(value)}" for key, value in values.items())])
    prefix = f"<{priority}>" if logs_to_journal() else time.strftime("%Y-%m-%dT%H:%M:%SZ ", time.gmtime())
    sys.stderr.write(f"{prefix}{text}\n")
    sys.stderr.flush()


def _format_value(value: object) -> str:
    text = str(value)
    return text if text.isprintable() and set(text).isdisjoint(' "=') else repr(text)


def log_location(root: str) -> str:
    """Returns where users can find the runtime's log, for error messages: a journalctl command or a file's path."""
    return "journalctl -u 'orch*'" if logs_to_journal() else f"{root}/keeper.log"

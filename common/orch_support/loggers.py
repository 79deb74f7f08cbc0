"""Structured logging on top of the standard library. Each line has an event name and key-value fields.

    2026-11-23T19:30:01.123Z INFO scheduler task.assigned: task=k3f… node=n1… service=shop_web

Use info for what happens in the cluster and debug for the details of a task. Never log a secret, a token or the value
of an environment variable.
"""

import functools
import json
import logging
import os
import re
import socket
import sys
import time
from pathlib import Path
from typing import Final, TextIO, override

ROOT: Final = "orch"
_SYSLOG_PRIORITIES: Final = {logging.DEBUG: 7, logging.INFO: 6, logging.WARNING: 4, logging.ERROR: 3}
_NEEDS_QUOTES: Final = re.compile(r'[ "=\\]')


def _format_value(value: object) -> str:
    text = str(value)
    is_plain_word = text.isprintable() and text and not _NEEDS_QUOTES.search(text)
    if is_plain_word:
        return text
    return json.dumps(text, ensure_ascii=not text.isprintable())


class _LineFormatter(logging.Formatter):
    """A formatter that writes one line per event, with a UTC timestamp in milliseconds."""

    @override
    def format(self, record: logging.LogRecord) -> str:
        stamp = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        name = record.name.removeprefix(f"{ROOT}.")
        line = f"{stamp}.{int(record.msecs):03d}Z {record.levelname} {name} {record.getMessage()}"
        if record.exc_info:
            line = f"{line}\n{self.formatException(record.exc_info)}"
        return line


class _JournalFormatter(logging.Formatter):
    """A log formatter for the systemd journal, which starts each line with its syslog priority (``sd-daemon(3)``).

    It writes no timestamp, because the journal adds one.
    """

    @override
    def format(self, record: logging.LogRecord) -> str:
        priority = _SYSLOG_PRIORITIES.get(record.levelno, _SYSLOG_PRIORITIES[logging.ERROR])
        text = f"{record.name.removeprefix(f'{ROOT}.')} {super().format(record)}"
        return "\n".join(f"<{priority}>{line}" for line in text.splitlines())


class _JournalHandler(logging.Handler):
    """A log handler that writes to the systemd journal's socket without ever blocking.

    While the socket's buffer is full, events are dropped. Their number is logged with the next event that fits.
    """

    def __init__(self) -> None:
        super().__init__()
        self.setFormatter(_JournalFormatter())
        self._socket = socket.socket(fileno=os.dup(2))
        self._dropped = 0

    @override
    def emit(self, record: logging.LogRecord) -> None:
        # The leading newline terminates an earlier event that was only partly sent.
        notice = f"\n<4>log log.dropped: events={self._dropped}\n" if self._dropped else ""
        try:
            data = f"{notice}{self.format(record)}\n".encode(errors="backslashreplace")
            # Use MSG_DONTWAIT, because O_NONBLOCK would also apply to the other processes that share the stream.
            is_sent = self._socket.send(data, socket.MSG_DONTWAIT) == len(data)
        except Exception:  # Logging must never raise an error in its caller.
            is_sent = False
        self._dropped = 0 if is_sent else self._dropped + 1


def _stderr_is_journal() -> bool:
    status = os.fstat(2)
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


class Log:
    """A component's logger, with fields that are added to every event."""

    __slots__ = ("_bound", "_logger")

    def __init__(self, logger: logging.Logger, bound: dict[str, object]) -> None:
        self._logger = logger
        self._bound = bound

    def bind(self, **values: object) -> Log:
        """Returns a logger with additional fields, as in `log.bind(node=node_id)`."""
        return Log(self._logger, {**self._bound, **values})

    @property
    def is_debugging(self) -> bool:
        """Whether the log level is debug, so that calls to `debug` write something."""
        return self._logger.isEnabledFor(logging.DEBUG)

    def _write(self, level: int, event: str, values: dict[str, object], error: BaseException | None = None) -> None:
        if not self._logger.isEnabledFor(level):
            return
        pairs = " ".join(
            f"{key}={_format_value(value)}" for key, value in {**self._bound, **values}.items() if value != ""
        )
        self._logger.log(level, "%s", f"{event}: {pairs}" if pairs else event, exc_info=error)

    def debug(self, event: str, **values: object) -> None:
        """Logs a detail that helps with debugging."""
        self._write(logging.DEBUG, event, values)

    def info(self, event: str, **values: object) -> None:
        """Logs a normal event that is of interest to operators."""
        self._write(logging.INFO, event, values)

    def warning(self, event: str, **values: object) -> None:
        """Logs a problem that orch can tolerate."""
        self._write(logging.WARNING, event, values)

    def error(self, event: str, **values: object) -> None:
        """Logs a failure that needs an operator's attention."""
        self._write(logging.ERROR, event, values)

    def exception(self, event: str, cause: BaseException, **values: object) -> None:
        """Logs an unexpected exception with its traceback."""
        self._write(logging.ERROR, event, values, cause)


def get(component: str) -> Log:
    """Returns the logger of a component, such as "scheduler"."""
    return Log(logging.getLogger(f"{ROOT}.{component}"), {})


def configure(*, level: str = "info", stream: TextIO | None = None) -> None:
    """Sets up logging of orch's events and of warnings from libraries. Call it once per process.

    Args:
        level: debug, info, warning or error.
        stream: where the log is written; standard error by default.
    """
    handler: logging.Handler
    if stream is None and _stderr_is_journal():
        handler = _JournalHandler()
    else:
        handler = logging.StreamHandler(stream or sys.stderr)
        handler.setFormatter(_LineFormatter())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)
    logging.getLogger(ROOT).setLevel(level.upper())


@functools.lru_cache(maxsize=1024)
def report_damage(path: Path, effect: str) -> None:
    """Logs a warning that a state file is damaged, with the consequence `effect`, only once per process."""
    get("state").warning("state.file_damaged", path=path, effect=effect)

"""Counts the bytes of a pull or push and reports them at a limited rate."""

import enum
import io
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import BinaryIO, override

from orch_proto import defaults


class Phase(enum.StrEnum):
    """The current phase of a transfer. The values match the names in `Progress.Phase`."""

    PULLING = "PHASE_PULLING"
    UNPACKING = "PHASE_UNPACKING"
    COMPRESSING = "PHASE_COMPRESSING"
    PUSHING = "PHASE_PUSHING"


@dataclass(frozen=True, slots=True)
class Transfer:
    """The progress of a pull or push: its phase, its peer and its byte counts.

    Mirrors the `Progress` message, for the messages of helper processes.
    """

    phase: Phase
    peer: str
    total_bytes: int
    done_bytes: int = 0
    layer: str = ""


type OnTransfer = Callable[[Transfer], None]


class Meter:
    """Counts the bytes of a pull or push, and reports the progress at a limited rate. Thread-safe.

    The first and the last count are always reported.

    Args:
        transfer: the initial state.
        report: receives the progress; None discards it.
    """

    def __init__(self, transfer: Transfer, report: OnTransfer | None) -> None:
        self._transfer = transfer
        self._report = report
        self._done_bytes = 0
        self._reported_bytes = -1
        self._due_s = 0.0
        self._lock = threading.Lock()

    def add(self, count: int) -> None:
        """Counts transferred bytes. A negative count subtracts bytes that must be transferred again."""
        with self._lock:
            self._done_bytes += count
            done_bytes = min(self._done_bytes, self._transfer.total_bytes)
            is_complete = done_bytes == self._transfer.total_bytes
            is_due = is_complete or time.monotonic() >= self._due_s
            has_news = is_due and done_bytes != self._reported_bytes
            if self._report is None or not has_news:
                return
            self._reported_bytes = done_bytes
            self._due_s = time.monotonic() + defaults.TRANSFER_PROGRESS_MS / 1000
            self._report(replace(self._transfer, done_bytes=done_bytes))
            if is_complete and self._transfer.phase is Phase.PULLING:
                self._report(replace(self._transfer, done_bytes=done_bytes, phase=Phase.UNPACKING))


class MeteredReader(io.BufferedReader):
    """A file reader that reports its progress to a `Meter`. Closing the reader leaves the file open."""

    def __init__(self, file: BinaryIO, meter: Meter) -> None:
        file.flush()
        super().__init__(io.FileIO(file.fileno(), closefd=False))
        self._meter = meter
        self._position = 0

    @override
    def read(self, size: int | None = -1, /) -> bytes:
        """Reads from the file and updates the meter.

        The meter follows the file position, so its count goes back when a retried upload rewinds the file.
        """
        data = super().read(size)
        position = self.tell()
        self._meter.add(position - self._position)
        self._position = position
        return data

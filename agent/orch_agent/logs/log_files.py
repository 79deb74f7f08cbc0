"""Reads the files of a log in blocks, while they grow and rotate."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from orch_runtime.log_expiry import EXPIRY_FILE

#: Holds the longest record, and fits into a processor's cache.
READ_BYTES = 256 * 1024
_OPEN_ATTEMPTS: Final = 20
#: This much of a record's end has its time.
_TIME_BYTES: Final = 40


class Block(NamedTuple):
    """Whole records, which are the bytes of `data` before `end`. Cutting off the rest would copy them."""

    data: bytes
    end: int

    def records(self) -> list[bytes]:
        """Returns the records, unparsed."""
        return self.data.split(b"\n")[:-1]


class TimeSpan(NamedTuple):
    """The lines of a log that were written after one time, and up to another."""

    after_unix_ms: int
    until_unix_ms: int


def log_files(path: Path) -> list[Path]:
    """Returns a log's files, oldest first: ``log.2``, ``log.1``, ``log``."""
    return [numbered_file(path, number) for number in _numbers(path)]


def numbered_file(path: Path, number: int) -> Path:
    """Returns one of a log's files. The newest has the number 0."""
    return path.with_name(f"{path.name}.{number}") if number else path


def _numbers(path: Path) -> list[int]:
    """Returns the numbers of a log's files, oldest first. During a rotation they have a gap."""
    try:
        names = [file.name.rpartition(".") for file in path.parent.iterdir()]
    except OSError:
        return [0]
    rotated = {int(suffix) for stem, _, suffix in names if stem == path.name and suffix.isdecimal()}
    return sorted({0, *rotated}, reverse=True)


class LogReader:
    """Reads a log sequentially, across rotated files and as it grows.

    The reader keeps its current file open, so a slow reader continues where it left off even after the file is renamed.
    It misses any files that were deleted before it reached them, and records that in `loss`.

    Args:
        path: the log's newest file.
        announced: what the caller was told that the log has. Without it, no loss is recorded.
    """

    def __init__(self, path: Path, announced: TimeSpan | None = None) -> None:
        self.path = path
        self._announced = announced
        #: The lines up to this time have been read, or are known to be lost.
        self._passed_unix_ms = announced.after_unix_ms if announced else 0
        #: The lines that it has missed since the caller reset this.
        self.loss: TimeSpan | None = None
        #: The bytes before `_offset`. They change when the file is emptied and filled again.
        self._last_bytes = b""
        self._handle: BinaryIO | None = None
        #: The number that the current file had when it was last seen.
        self._number = 0
        self._offset = 0
        #: How many bytes it has read or skipped.
        self.passed_bytes = 0

    def close(self) -> None:
        """Closes the current file."""
        if self._handle is not None:
            self._handle.close()
            self._handle = None

    def rewind(self) -> None:
        """Starts again with the oldest file. Lines that it has read before count as lost if they have expired since."""
        self.close()
        self._passed_unix_ms = self._announced.after_unix_ms if self._announced else 0
        self.loss = None

    def size_bytes(self) -> int:
        """Returns the size of all files."""
        return sum(status.st_size for status in self._list().values())

    def most_unread_bytes(self) -> int:
        """Returns an upper limit of what is left to read. For a follower, it need not list the files."""
        if self._handle is not None and self._is_current(0):
            return os.fstat(self._handle.fileno()).st_size
        return 2 * self.size_bytes()  # A listing misses the files that are being renamed.

    def start_before_end(self, distance_bytes: int) -> None:
        """Moves to the first record within a distance of the log's end."""
        self.close()
        for number, status in reversed(self._list().items()):
            if status.st_size > distance_bytes:
                if self._open(number, lambda: self._inode(number) == status.st_ino):  # noqa: B023 -- called at once
                    self._offset = status.st_size - distance_bytes
                    self._offset += self.peek(0, READ_BYTES).find(b"\n") + 1
                    self._remember_last_bytes()
                return
            distance_bytes -= status.st_size

    def peek(self, distance_bytes: int, size_bytes: int) -> bytes:
        """Returns bytes that lie ahead in the current file."""
        return os.pread(self._handle.fileno(), size_bytes, self._offset + distance_bytes) if self._handle else b""

    def skip(self, size_bytes: int) -> None:
        """Moves ahead in the current file."""
        self._offset += size_bytes
        self._remember_last_bytes()
        self.passed_bytes += size_bytes

    def read(self) -> Block | None:
        """Returns the next records, or None if no more are available yet."""
        while True:
            if self._handle is not None:
                if self._was_emptied():
                    self._offset, self._last_bytes = 0, b""
                    self._record_loss()
                if block := self._read_block():
                    return block
                is_newest = self._is_current(0)
                status = os.fstat(self._handle.fileno())
                if block := self._read_block():  # The file may have grown just before it was rotated.
                    return block
                self._passed_unix_ms = max(self._passed_unix_ms, status.st_mtime_ns // 1_000_000)
                if is_newest:
                    return None
            has_next = self._open_next_file()
            self._record_loss()
            if not has_next:
                return None

    def _remember_last_bytes(self) -> None:
        count = min(self._offset, _TIME_BYTES)
        # If the file has just been emptied, the padding makes the next comparison fail.
        self._last_bytes = self.peek(-count, count).ljust(count, b"\0")

    def _was_emptied(self) -> bool:
        """A log with a single file is truncated to make room."""
        count = len(self._last_bytes)
        return self.peek(-count, count) != self._last_bytes

    def _record_loss(self) -> None:
        if self._announced is None:
            return
        try:
            expired_ms = self.path.with_name(EXPIRY_FILE).stat().st_mtime_ns // 1_000_000
        except FileNotFoundError:
            expired_ms = 0 if self.path.parent.exists() else self._announced.until_unix_ms
        if expired_ms > self._passed_unix_ms:
            self.loss = TimeSpan(self.loss.after_unix_ms if self.loss else self._passed_unix_ms, expired_ms)
            self._passed_unix_ms = expired_ms

    def _read_block(self) -> Block | None:
        data = self.peek(0, READ_BYTES)
        end = data.rfind(b"\n") + 1
        if not end and len(data) < READ_BYTES:
            return None
        self.skip(end or len(data))  # Only damage is that long without a newline.
        return Block(data, end)

    def _open_next_file(self) -> bool:
        """Opens the file after the current one, or the oldest file if the current one was deleted."""
        if self._number and self._open_after(self._number, self._number - 1):
            return True
        for _ in range(_OPEN_ATTEMPTS):
            numbers = _numbers(self.path)
            if self._handle is None or not os.fstat(self._handle.fileno()).st_nlink:
                oldest = numbers[0]
                if self._open(oldest, partial(self._are_missing, range(oldest + 1, oldest + 3))):
                    return True
                if _numbers(self.path) == [0]:
                    return False
            elif own := next(filter(self._is_current, range(self._number, numbers[0] + 2)), 0):
                self._number = own
                listed = max(number for number in numbers if number < own)
                if self._open_after(own, own - 1) or self._open_after(own, listed):
                    return True
        return False

    def _open_after(self, own: int, number: int) -> bool:
        """A rotation renames the oldest file first, so the next file cannot pass the current one."""
        return self._open(number, lambda: self._are_missing(range(number + 1, own)) and self._is_current(own))

    def _are_missing(self, numbers: range) -> bool:
        return all(self._inode(number) is None for number in numbers)

    def _open(self, number: int, is_unmoved: Callable[[], bool]) -> bool:
        """Makes a file the current one, if `is_unmoved` confirms that no rotation has given its name to another."""
        try:
            handle = numbered_file(self.path, number).open("rb", buffering=0)
        except FileNotFoundError:
            return False
        if not is_unmoved():
            handle.close()
            return False
        self.close()
        self._handle, self._number, self._offset = handle, number, 0
        self._last_bytes = b""
        return True

    def _list(self) -> dict[int, os.stat_result]:
        files = {}
        for number in _numbers(self.path):
            with suppress(FileNotFoundError):  # Not created yet, or being renamed.
                files[number] = numbered_file(self.path, number).stat()
        return files

    def _inode(self, number: int) -> int | None:
        try:
            return numbered_file(self.path, number).stat().st_ino
        except FileNotFoundError:
            return None

    def _is_current(self, number: int) -> bool:
        return self._handle is not None and self._inode(number) == os.fstat(self._handle.fileno()).st_ino

"""Reads a container's log files in blocks, while they grow and are rotated."""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from orch_runtime.log_expiry import EXPIRY_FILE

#: The size of a block. It is large enough for the longest record, and small enough for a CPU cache.
READ_BYTES = 128 * 1024
_OPEN_ATTEMPTS: Final = 20
#: How many bytes at the end of a record contain its timestamp.
_TIME_BYTES: Final = 40


class Block(NamedTuple):
    """A chunk of a log file, in which the bytes of `data` before `end` are complete records.

    The partial record after `end` is left in place, because slicing it off would copy the data.
    """

    data: bytes
    end: int

    def records(self) -> list[bytes]:
        """Returns the block's complete records as unparsed lines of JSON."""
        return self.data.split(b"\n")[:-1]


class TimeSpan(NamedTuple):
    """A period of a log: the lines that were written after `after_unix_ms`, up to and including `until_unix_ms`."""

    after_unix_ms: int
    until_unix_ms: int


def log_files(path: Path) -> list[Path]:
    """Returns a log's files, oldest first: ``log.2``, ``log.1``, ``log``."""
    return [numbered_file(path, number) for number in _numbers(path)]


def numbered_file(path: Path, number: int) -> Path:
    """Returns the path of a log's rotated file, such as ``log.2``. Number 0 is the newest file, `path` itself."""
    return path.with_name(f"{path.name}.{number}") if number else path


def _numbers(path: Path) -> list[int]:
    """Returns the rotation numbers of a log's files, oldest first. During a rotation, one number may be missing."""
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
        announced: the period that the log covered when the caller found it. Without it, no loss is recorded.
    """

    def __init__(self, path: Path, announced: TimeSpan | None = None) -> None:
        self.path = path
        self._announced = announced
        #: The lines up to this time have been read, or are known to be lost.
        self._passed_unix_ms = announced.after_unix_ms if announced else 0
        #: The period whose lines were deleted before the reader reached them, or None. The caller resets it after
        #: reporting the loss.
        self.loss: TimeSpan | None = None
        #: The last bytes before `_offset`. If the file no longer has them there, it has been truncated and perhaps
        #: refilled.
        self._last_bytes = b""
        self._handle: BinaryIO | None = None
        #: The rotation number that the current file had when it was last seen.
        self._number = 0
        self._offset = 0
        #: The total number of bytes that the reader has read or skipped.
        self.passed_bytes = 0

    def close(self) -> None:
        """Closes the current file."""
        if self._handle is not None:
            self._handle.close()
            self._handle = None

    def rewind(self) -> None:
        """Moves the reader back to the oldest file. Lines that were read but have since been deleted count as lost."""
        self.close()
        self._passed_unix_ms = self._announced.after_unix_ms if self._announced else 0
        self.loss = None

    def size_bytes(self) -> int:
        """Returns the total size of the log's files."""
        return sum(status.st_size for status in self._list().values())

    def most_unread_bytes(self) -> int:
        """Returns an upper bound on the number of bytes that are left to read.

        If the reader is already in the newest file, as when following a log, this avoids listing the directory.
        """
        if self._handle is not None and self._is_current(0):
            return os.fstat(self._handle.fileno()).st_size
        return 2 * self.size_bytes()  # Doubled, because a listing misses the files that are being renamed.

    def start_before_end(self, distance_bytes: int) -> None:
        """Moves the reader to the first record that starts within the last `distance_bytes` of the log.

        If the log is shorter than that, the reader starts at its oldest file.
        """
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
        """Returns up to `size_bytes` of the current file, from `distance_bytes` ahead, without moving the reader."""
        return os.pread(self._handle.fileno(), size_bytes, self._offset + distance_bytes) if self._handle else b""

    def skip(self, size_bytes: int) -> None:
        """Moves the reader ahead in the current file by `size_bytes`."""
        self._offset += size_bytes
        self._remember_last_bytes()
        self.passed_bytes += size_bytes

    def read(self) -> Block | None:
        """Returns the log's next block of records, moving on to newer files as needed. None if there is no more yet."""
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
        # If the file has just been truncated, the padding makes the next comparison fail.
        self._last_bytes = self.peek(-count, count).ljust(count, b"\0")

    def _was_emptied(self) -> bool:
        """Returns whether the current file has been truncated since the last read.

        A log that has only one file is truncated instead of rotated to make room.
        """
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
        self.skip(end or len(data))  # A full block without a newline can only be corrupt, so it is skipped.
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
        """Opens the file `number` if it directly follows the current file, whose number is `own`.

        Returns False if it does not, for example because of a concurrent rotation. The check is safe because a rotation
        renames the oldest file first, so the next file cannot overtake the current file.
        """
        return self._open(number, lambda: self._are_missing(range(number + 1, own)) and self._is_current(own))

    def _are_missing(self, numbers: range) -> bool:
        return all(self._inode(number) is None for number in numbers)

    def _open(self, number: int, is_unmoved: Callable[[], bool]) -> bool:
        """Opens the log file with this rotation number as the current file, and returns whether that succeeded.

        `is_unmoved` is called after opening, and must confirm that no rotation has given the name to another file.
        """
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
            with suppress(FileNotFoundError):  # The file has not been created yet, or is being renamed.
                files[number] = numbered_file(self.path, number).stat()
        return files

    def _inode(self, number: int) -> int | None:
        try:
            return numbered_file(self.path, number).stat().st_ino
        except FileNotFoundError:
            return None

    def _is_current(self, number: int) -> bool:
        return self._handle is not None and self._inode(number) == os.fstat(self._handle.fileno()).st_ino

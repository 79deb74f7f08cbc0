"""Stores the desired network state in an append-only journal, so that every change costs a single write.

Each line has ``KIND+KEY``, a tab and the object as JSON. A line with only the key deletes the object, and the last line
for a key wins. A line with two tabs is an amendment: an incremental change to the object in the earlier lines with that
key.

The journal is on a tmpfs and is never synced, because namespaces and kernel tables do not survive a reboot either. All
complete lines survive ``kill -9``.
"""

# pathlib is avoided to save memory.
# ruff: noqa: PTH103, PTH104, PTH106, PTH108, PTH123

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import msgspec

from orch_network.errors import InvalidRequest

_MIN_COMPACTION_BYTES = 64 << 10
_MAX_JOURNAL_BYTES = 64 << 20


class _Line(NamedTuple):
    """The byte offset and the length of one line in the journal file. The length includes the newline."""

    offset: int
    length: int


def _size_of(lines: Iterable[_Line]) -> int:
    return sum(line.length for line in lines)


def _write_all(fd: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]


class DesiredStateStore:
    """A key-value store for the desired network state, kept in an append-only journal file.

    Objects are identified by a kind and a key. A key consists of IDs joined by ``+``, which IDs cannot contain.

    Args:
        directory: The directory of the journal.
        on_bad_line: Called with the location and error of each unreadable line, which is then skipped.
    """

    def __init__(self, directory: str, on_bad_line: Callable[[str, Exception], None]) -> None:
        self._directory = directory
        self._path = f"{directory}/journal"
        self._on_bad_line = on_bad_line
        #: For each ``KIND+KEY``, the position of the object's line in the file, followed by those of its amendments.
        self._lines: dict[str, list[_Line]] = {}
        self._live_bytes = 0
        os.makedirs(directory, mode=0o700, exist_ok=True)
        self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        data = self._read()
        # An incomplete last line was never acknowledged, so it is safe to drop.
        self._size = data.rfind(b"\n") + 1
        self._is_torn = self._size < len(data)
        offset = 0
        for line in data[: self._size].split(b"\n")[:-1]:
            self._index_line(line + b"\n", offset)
            offset += len(line) + 1

    def _read(self) -> bytes:
        with open(self._path, "rb") as file:
            return file.read()

    def _index_line(self, line: bytes, offset: int) -> None:
        key, tab, text = line[:-1].partition(b"\t")
        name = key.decode("utf-8", "replace")
        is_amendment = text.startswith(b"\t")
        if not is_amendment:
            self._live_bytes -= _size_of(self._lines.pop(name, ()))
        if tab:
            self._lines.setdefault(name, []).append(_Line(offset, len(line)))
            self._live_bytes += len(line)

    def save(self, kind: str, key: str, value: object) -> None:
        """Adds or replaces an object by appending it to the journal. The value must be a Struct or a JSON value."""
        self._append(f"{kind}+{key}", b"\t" + msgspec.json.encode(value))

    def amend(self, kind: str, key: str, change: object, whole: object) -> None:
        """Appends an incremental ``change`` of a large object to the journal, instead of the whole object.

        If the object is not stored yet, or its amendments have grown as large as the object itself, the complete new
        value ``whole`` is saved instead.
        """
        lines = self._lines.get(f"{kind}+{key}")
        if lines and _size_of(lines) < 2 * lines[0].length:
            self._append(f"{kind}+{key}", b"\t\t" + msgspec.json.encode(change))
        else:
            self.save(kind, key, whole)

    def remove(self, kind: str, key: str) -> None:
        """Removes an object from the store, if it exists, by appending a deletion to the journal."""
        name = f"{kind}+{key}"
        if name in self._lines:
            self._append(name, b"")

    def _append(self, name: str, text: bytes) -> None:
        line = name.encode() + text + b"\n"
        if self._is_torn:
            os.ftruncate(self._fd, self._size)
        self._is_torn = True  # stays set if the write fails, as a full file system may take only part of the line
        _write_all(self._fd, line)
        self._is_torn = False
        self._index_line(line, self._size)
        self._size += len(line)
        if self._size > _MAX_JOURNAL_BYTES:
            with contextlib.suppress(OSError):  # the change is already saved, so a failed compaction is harmless
                self.compact()

    def names(self) -> list[str]:
        """Returns the sorted ``KIND+KEY`` names of all objects."""
        return sorted(self._lines)

    def load[T](self, kind: str, read: Callable[[object], T]) -> Iterator[T]:
        """Yields the stored objects of one kind, each followed by its amendments, after converting them with ``read``.

        An unreadable line is reported to ``on_bad_line``, and is skipped together with that object's later amendments.
        """
        data = self._read()
        for name in self.names():
            if not name.startswith(f"{kind}+"):
                continue
            for offset, length in self._lines[name]:
                _, _, text = data[offset : offset + length].partition(b"\t")
                try:
                    value = read(msgspec.json.decode(text))
                except (ValueError, msgspec.DecodeError, InvalidRequest) as failure:
                    self._on_bad_line(f"{name} in {self._path}", failure)
                    break  # skip the later amendments too, because they build on this line
                yield value

    def compact(self) -> None:
        """Rewrites the journal without its obsolete lines, if they make up most of the file.

        This takes time, so it is best done between requests.
        """
        if self._size < _MIN_COMPACTION_BYTES + 2 * self._live_bytes:
            return
        data = self._read()
        lines = [data[offset : offset + length] for each in self._lines.values() for offset, length in each]
        temporary = f"{self._path}.new"
        content = b"".join(lines)
        fd = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_APPEND | os.O_CLOEXEC, 0o600)
        try:
            _write_all(fd, content)
            os.rename(temporary, self._path)
        except OSError:
            os.close(fd)
            os.unlink(temporary)
            raise
        os.close(self._fd)
        self._fd = fd
        self._size = len(content)
        self._is_torn = False
        offset = 0
        for each in self._lines.values():
            for position, (_, length) in enumerate(each):
                each[position] = _Line(offset, length)
                offset += length

    def close(self) -> None:
        """Closes the journal file."""
        os.close(self._fd)

    def clear(self) -> None:
        """Deletes the journal and its directory."""
        self.close()
        for path in (self._path, f"{self._path}.new"):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)
        os.rmdir(self._directory)

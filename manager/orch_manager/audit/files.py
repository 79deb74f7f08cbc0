"""Stores audit records on disk, as JSON lines in `<category>.<first sequence number>.jsonl`.

Each category rotates separately, so a flood of records in one category cannot erase those of another. Files are never
renamed, which lets a thread read them while the event loop appends.
"""

import heapq
import json
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from orch_proto import defaults
from orch_proto.control_pb2 import AuditRecord

_NAME: Final = re.compile(r"([a-z-]+)\.(\d{20})\.jsonl")
_SEQUENCE: Final = re.compile(rb'\{"sequence": (\d+),')
_FIELDS: Final = tuple(field.name for field in AuditRecord.DESCRIPTOR.fields)


class AuditFiles:
    """Appends and reads the audit records in `directory`. A file is rotated before it exceeds `file_bytes`."""

    def __init__(self, directory: Path, *, file_bytes: int = defaults.AUDIT_FILE_BYTES) -> None:
        self._directory = directory
        self._file_bytes = file_bytes
        self._current = {category: paths[-1] for category, paths in self._by_category().items()}
        #: The sequence number of the newest record. These numbers follow the clock in microseconds, but never decrease.
        self.last_sequence = max(map(_last_sequence, self._current.values()), default=0)

    def append(self, category: str, record: AuditRecord) -> None:
        """Assigns the next sequence number to an audit record, and appends the record to its category's file.

        Raises:
            OSError: the record could not be written.
        """
        record.sequence = self.last_sequence = max(self.last_sequence + 1, record.timestamp_unix_ms * 1000)
        fields = {name: getattr(record, name) for name in _FIELDS}
        line = json.dumps(fields, ensure_ascii=False, default=list).encode() + b"\n"
        path = self._current.get(category)
        if path is None or not self._has_room(path, len(line)):
            path = self._rotate(category)
        with path.open("a+b") as file:
            # A crash or a full disk can leave half a line.
            is_torn = file.tell() and os.pread(file.fileno(), 1, file.tell() - 1) != b"\n"
            file.write(b"\n" + line if is_torn else line)

    def read(self, after: int, until: int) -> list[AuditRecord]:
        """Returns the first page of audit records with `after < sequence <= until`, oldest first.

        It merges all categories, and skips damaged lines.
        """
        categories = [_records(paths, after) for paths in self._by_category().values()]
        merged = heapq.merge(*categories, key=lambda record: record.sequence)
        return [record for record in islice(merged, defaults.AUDIT_PAGE_RECORDS) if record.sequence <= until]

    def _has_room(self, path: Path, size_bytes: int) -> bool:
        return path.exists() and path.stat().st_size + size_bytes <= self._file_bytes

    def _rotate(self, category: str) -> Path:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        path = self._directory / f"{category}.{self.last_sequence:020d}.jsonl"
        path.touch(mode=0o600)
        self._current[category] = path
        for old in self._by_category()[category][: -defaults.AUDIT_FILES]:
            old.unlink(missing_ok=True)
        return path

    def _by_category(self) -> dict[str, list[Path]]:
        found: dict[str, list[Path]] = {}
        for path in sorted(self._directory.glob("*.jsonl")):
            if match := _NAME.fullmatch(path.name):
                found.setdefault(match[1], []).append(path)
        return found


def _first_sequence(path: Path) -> int:
    return int(path.name.split(".")[1])


def _last_sequence(path: Path) -> int:
    return max((sequence for sequence, _ in _lines(path)), default=_first_sequence(path))


def _lines(path: Path) -> Iterator[tuple[int, bytes]]:
    with suppress(FileNotFoundError):  # A rotation may have removed the file.
        for line in path.read_bytes().splitlines():
            if match := _SEQUENCE.match(line):
                yield int(match[1]), line


def _records(paths: list[Path], after: int) -> Iterator[AuditRecord]:
    # A file can be skipped if the next one begins at or before `after`.
    start = sum(_first_sequence(path) <= after for path in paths[1:])
    for path in paths[start:]:
        for sequence, line in _lines(path):
            if sequence > after:
                with suppress(ValueError, TypeError):
                    yield AuditRecord(**{name: value for name, value in json.loads(line).items() if name in _FIELDS})

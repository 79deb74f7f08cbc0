"""Parses the records of a log file, which is in Docker's json-file format, and reassembles split lines."""

import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime

import msgspec

from orch_agent.logs.log_files import Block
from orch_proto import defaults

_TIME = re.compile(r"^(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?(?:Z|\+00:00)$")


@dataclass(frozen=True, slots=True)
class LogEntry:
    """One line of a container's output, or a notice from orch about missing lines.

    If a line has no trailing newline, it continues in the next record of the same stream.
    """

    timestamp_unix_ns: int
    stream: str
    line: bytes
    #: If this is a notice about skipped lines, their number. Otherwise 0.
    skipped: int = 0
    #: If this is a notice about lines that expired before they were read, the time of the newest. Such a notice has no
    #: text.
    expired_until_unix_ms: int = 0


class _Record(msgspec.Struct):
    """The JSON object on one line of a log file."""

    log: str
    stream: str
    time: str


def parse_record(raw: bytes) -> LogEntry | None:
    """Parses one line of a log file. Returns None if the line is truncated or malformed."""
    try:
        # Output that is not UTF-8 is stored as lone surrogates, which msgspec's own parser refuses.
        record = msgspec.convert(json.loads(raw), _Record)
        match = _TIME.match(record.time)
        if match is None:
            return None
        seconds = int(datetime.fromisoformat(match[1]).replace(tzinfo=UTC).timestamp())
        line = record.log.encode("utf-8", "surrogateescape")
    except ValueError, msgspec.ValidationError:
        return None
    nanoseconds = int((match[2] or "0").ljust(9, "0"))
    return LogEntry(seconds * 1_000_000_000 + nanoseconds, record.stream, line)


class LineJoiner:
    """Reassembles the lines that the runtime split into several records, because they were long or written slowly.

    Each line takes the timestamp of its last record, so that a reader who asks for recent lines misses no recent text.
    Lines longer than `LOG_BATCH_BYTES` remain split, so that each record fits in a message.
    """

    def __init__(self) -> None:
        self._unfinished: dict[str, LogEntry] = {}
        #: The streams that have had a record since the last call of `begin_read`.
        self._active: set[str] = set()

    @property
    def is_within_line(self) -> bool:
        """Whether a split line has begun and its remaining records are still to come."""
        return bool(self._unfinished)

    def candidates(self, block: Block) -> Iterator[bytes]:
        """Yields the unparsed records of a block that must be passed to `join`. In this class, that is all of them."""
        return iter(block.records())

    def clear(self) -> None:
        """Forgets the unfinished lines."""
        self._unfinished.clear()

    def join(self, records: Iterable[LogEntry]) -> Iterator[LogEntry]:
        """Yields the lines that these records complete, and buffers unfinished lines for the next call."""
        for record in records:
            if record.skipped:
                yield from self.flush()
            joined = self._with_start(record)
            if joined.line.endswith(b"\n") or len(joined.line) >= defaults.LOG_BATCH_BYTES:
                yield joined
            else:
                self._unfinished[record.stream] = joined

    def flush(self) -> Iterator[LogEntry]:
        """Yields the buffered unfinished lines as they are, and forgets them."""
        unfinished, self._unfinished = self._unfinished, {}
        yield from unfinished.values()

    def begin_read(self) -> None:
        """Starts the period in which `flush_stalled` looks for activity."""
        self._active.clear()

    def flush_stalled(self) -> Iterator[LogEntry]:
        """Yields and forgets the unfinished lines that have not grown since `begin_read`. Their end may never come."""
        for stream in sorted(self._unfinished.keys() - self._active):
            yield self._unfinished.pop(stream)

    def _with_start(self, record: LogEntry) -> LogEntry:
        """Returns a record with the buffered start of its line in front, and removes that start from the buffer."""
        self._active.add(record.stream)
        start = self._unfinished.pop(record.stream, None)
        return replace(record, line=start.line + record.line) if start else record

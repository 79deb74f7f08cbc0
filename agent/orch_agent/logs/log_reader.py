"""Reads and follows container logs in Docker's json-file format, across rotated files."""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterable, Iterator
from contextlib import ExitStack, aclosing, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import chain, islice
from pathlib import Path
from typing import BinaryIO

import msgspec

from orch_agent.logs.log_watcher import LogWatcher
from orch_proto import defaults
from orch_proto import node_pb2 as node_calls
from orch_support.loggers import report_damage

#: The pause between reads of a log that keeps growing, or that cannot be watched.
FOLLOW_INTERVAL_S = 0.1
#: The pause after skipping lines, which limits the cost of following a task that writes without end.
_FLOOD_PAUSE_S = 0.5
CHUNK_LINES = 500
READ_BYTES = 1 << 20
#: The approximate overhead of a record on disk. It counts towards the tail limit, so empty lines are limited too.
_RECORD_OVERHEAD_BYTES = 64
#: Holds the longest record, and more than `last_output` returns.
_END_BYTES = 128 * 1024
_TIME = re.compile(r"^(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?(?:Z|\+00:00)$")
_watcher = LogWatcher()


@dataclass(frozen=True, slots=True)
class LogEntry:
    """One line of a container's output. If it has no trailing newline, it continues in the stream's next record."""

    timestamp_unix_ns: int
    stream: str
    line: bytes
    #: In a notice: the number of lines that it stands for.
    skipped: int = 0


class _Record(msgspec.Struct):
    """A line of a log file."""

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
    except (ValueError, msgspec.ValidationError):
        return None
    nanoseconds = int((match[2] or "0").ljust(9, "0"))
    return LogEntry(seconds * 1_000_000_000 + nanoseconds, record.stream, line)


def log_files(path: Path) -> list[Path]:
    """Returns a log's files, oldest first: ``log.2``, ``log.1``, ``log``."""
    rotated = []
    number = 1
    while (older := path.with_name(f"{path.name}.{number}")).exists():
        rotated.append(older)
        number += 1
    return [*reversed(rotated), path]


def last_output(path: Path) -> str:
    """Returns the last lines of a log for a failed task's event. It reads only the end of the files."""
    data = b""
    for file in log_files(path)[-2:]:
        with suppress(OSError), file.open("rb") as handle:
            handle.seek(max(0, handle.seek(0, os.SEEK_END) - _END_BYTES))
            data = (data + handle.read(_END_BYTES))[-_END_BYTES:]
    records = filter(None, map(parse_record, data.split(b"\n")[-2 * defaults.EVENT_OUTPUT_LINES :]))
    lines = b"".join(record.line for record in records).splitlines()[-defaults.EVENT_OUTPUT_LINES :]
    return b"\n".join(lines)[-defaults.EVENT_OUTPUT_BYTES :].decode(errors="ignore")


class LogReader:
    """Reads a log sequentially, across rotated files and as it grows.

    The reader keeps its current file open, so a slow reader continues where it left off even after the file is renamed.
    It misses any files that were deleted before it reached them.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._handle: BinaryIO | None = None
        self._partial_line = b""
        self._bytes_read = 0

    def read_existing(self) -> Iterator[LogEntry]:
        """Yields the records that exist now. Terminates even if the container writes faster than the caller reads."""
        end = self._present_end()
        while self._bytes_read <= end and (records := self.read()) is not None:
            yield from records

    def close(self) -> None:
        """Closes the current file."""
        if self._handle is not None:
            self._handle.close()
            self._handle = None

    def read(self) -> list[LogEntry] | None:
        """Returns the next records (up to about 1 MiB), or None if no more are available yet."""
        lines = self._read_lines()
        return None if lines is None else self._parse(lines)

    async def read_newest(self, count: int) -> tuple[int, list[LogEntry]]:
        """Reads to the end, but parses only the last `count` records. Returns how many it skipped, and the records."""
        newest = deque[bytes](maxlen=count)
        total = 0
        end = self._present_end()
        while self._bytes_read <= end and (lines := self._read_lines()) is not None:
            newest.extend(lines)
            total += len(lines)
            await asyncio.sleep(0)
        return total - len(newest), self._parse(newest)

    def _present_end(self) -> int:
        """Returns a value that `_bytes_read` does not exceed before the records that exist now are read."""
        end = self._bytes_read
        for file in log_files(self.path):
            with suppress(FileNotFoundError):
                end += file.stat().st_size
        return end

    def _parse(self, lines: Collection[bytes]) -> list[LogEntry]:
        records = [record for record in map(parse_record, lines) if record is not None]
        if len(records) < len(lines):
            report_damage(self.path, "unreadable log lines are skipped")
        return records

    def _read_lines(self) -> list[bytes] | None:
        while True:
            data = self._read_chunk()
            if not data:
                newer = self._open_next_file()
                if newer is None:
                    if self._rewind_if_truncated():
                        continue
                    return None
                # A rotated file is no longer written to, so one more read reaches its true end.
                data = self._read_chunk()
                if data:
                    newer.close()
                else:
                    self.close()
                    self._handle = newer
                    self._partial_line = b""
                    continue
            self._bytes_read += len(data)
            lines = (self._partial_line + data).split(b"\n")
            self._partial_line = lines.pop()
            return lines

    def _read_chunk(self) -> bytes:
        return self._handle.read(READ_BYTES) if self._handle is not None else b""

    def _open_next_file(self) -> BinaryIO | None:
        """Opens the file after the current one, or the oldest file if the current one was deleted."""
        current = _identity(os.fstat(self._handle.fileno())) if self._handle is not None else None
        files = {}
        for file in log_files(self.path):
            with suppress(FileNotFoundError):  # Not created yet, or being renamed.
                files[_identity(file.stat())] = file
        identities = list(files)
        position = identities.index(current) + 1 if current in files else 0
        if position == len(identities):
            return None
        try:
            found = files[identities[position]].open("rb")
        except FileNotFoundError:
            return None  # The next read finds it under its new name.
        if _identity(os.fstat(found.fileno())) != identities[position]:
            found.close()
            return None
        return found

    def _rewind_if_truncated(self) -> bool:
        """Returns whether it has rewound. A log that is limited to one file is truncated when it is full."""
        if self._handle is None or os.fstat(self._handle.fileno()).st_size >= self._handle.tell():
            return False
        self._handle.seek(0)
        self._partial_line = b""
        return True


def _identity(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino


class LineJoiner:
    """Reassembles long lines that the runtime split into several records.

    Each line takes the timestamp of its first record. Lines longer than `LOG_BATCH_BYTES` remain split, so that each
    record fits in a message.
    """

    def __init__(self) -> None:
        self._unfinished: dict[str, LogEntry] = {}

    def join(self, records: Iterable[LogEntry]) -> Iterator[LogEntry]:
        """Yields the lines that these records complete, and keeps the rest for the next call."""
        for record in records:
            if record.skipped:
                yield from self.flush()
            start = self._unfinished.pop(record.stream, None)
            joined = replace(start, line=start.line + record.line) if start else record
            if joined.line.endswith(b"\n") or len(joined.line) >= defaults.LOG_BATCH_BYTES:
                yield joined
            else:
                self._unfinished[record.stream] = joined

    def flush(self) -> Iterator[LogEntry]:
        """Yields the unfinished lines as they are."""
        unfinished, self._unfinished = self._unfinished, {}
        yield from unfinished.values()


def matching_records(reader: LogReader, options: node_calls.LogsOptions) -> Iterator[LogEntry]:
    """Yields the existing lines that match the options."""
    joiner = LineJoiner()
    lines = chain(joiner.join(reader.read_existing()), joiner.flush())
    matching = (record for record in lines if _matches(record, options))
    yield from matching if options.tail_lines < 0 else _last_lines(matching, options.tail_lines)


def _last_lines(records: Iterable[LogEntry], count: int) -> Iterator[LogEntry]:
    """Yields the records of the last ``count`` lines, up to `LOG_TAIL_BYTES`. A split line counts once."""
    tail: deque[tuple[int, LogEntry]] = deque()  # (line number, record)
    unfinished: dict[str, int] = {}  # the number of the line that each stream continues
    lines = size_bytes = last_omitted = 0
    for record in records:
        if record.stream in unfinished:
            number = unfinished.pop(record.stream)
        else:
            lines += 1
            number = lines
        if not record.line.endswith(b"\n"):
            unfinished[record.stream] = number
        tail.append((number, record))
        size_bytes += len(record.line) + _RECORD_OVERHEAD_BYTES
        while tail and (tail[0][0] <= lines - count or size_bytes > defaults.LOG_TAIL_BYTES):
            number, oldest = tail.popleft()
            size_bytes -= len(oldest.line) + _RECORD_OVERHEAD_BYTES
            last_omitted = max(last_omitted, number)
    lacks_requested_lines = last_omitted > max(0, lines - count)
    if tail and lacks_requested_lines:
        note = b"the tail is too large, so its start is omitted; leave out --tail to read everything"
        yield LogEntry(tail[0][1].timestamp_unix_ns, "orch", note)
    yield from (record for number, record in sorted(tail, key=lambda pair: pair[0]) if number > lines - count)


def _next_chunk(records: Iterator[LogEntry]) -> list[LogEntry]:
    chunk = []
    size_bytes = 0
    for record in islice(records, CHUNK_LINES):
        chunk.append(record)
        size_bytes += len(record.line)
        if size_bytes >= defaults.LOG_BATCH_BYTES:
            break
    return chunk


def _matches(record: LogEntry, options: node_calls.LogsOptions) -> bool:
    if options.since_unix_ms and record.timestamp_unix_ns < options.since_unix_ms * 1_000_000:
        return False
    if options.until_unix_ms and record.timestamp_unix_ns >= options.until_unix_ms * 1_000_000:
        return False
    if record.skipped or not (options.stdout or options.stderr):
        return True  # Selecting neither stream means both.
    return (options.stdout and record.stream == "stdout") or (options.stderr and record.stream == "stderr")


async def _fresh_records(reader: LogReader, backlog_lines: int) -> AsyncIterator[list[LogEntry]]:
    """Yields the records that were written since the last read, or a notice and the newest `backlog_lines` of them."""
    if not backlog_lines:
        while (records := reader.read()) is not None:
            yield records
            await asyncio.sleep(0)
        return
    skipped, records = await reader.read_newest(backlog_lines)
    if skipped and records:
        yield [LogEntry(records[0].timestamp_unix_ns, "orch", b"%d lines skipped\n" % skipped, skipped), *records]
        await asyncio.sleep(_FLOOD_PAUSE_S)
    elif records:
        yield records


async def stream_records(
    path: Path, options: node_calls.LogsOptions, is_finished: asyncio.Event | None
) -> AsyncIterator[list[LogEntry]]:
    """Yields matching records in chunks. With ``follow``, continues until the container's output ends.

    Args:
        path: the log's newest file.
        options: selects the records.
        is_finished: set when the container stops writing. None if it has already exited.
    """
    reader = LogReader(path)
    try:
        existing = matching_records(reader, options)
        while chunk := await asyncio.to_thread(_next_chunk, existing):
            yield chunk
        if options.follow and is_finished is not None:
            async with aclosing(_follow(reader, options, is_finished)) as chunks:
                async for chunk in chunks:
                    yield chunk
    finally:
        reader.close()


async def _follow(
    reader: LogReader, options: node_calls.LogsOptions, is_finished: asyncio.Event
) -> AsyncGenerator[list[LogEntry]]:
    """Yields new records. It reads at once after a quiet time, and otherwise once per interval."""
    joiner = LineJoiner()
    finishing: asyncio.Future[bool] = asyncio.create_task(is_finished.wait())
    with _watcher.in_use(), ExitStack() as stack:
        stack.callback(finishing.cancel)
        while True:
            finished = is_finished.is_set()
            is_idle = True
            # The watch comes before the read, so that no write falls between them.
            change = None if finished else _watcher.next_change(reader.path.parent)
            async for fresh in _fresh_records(reader, options.backlog_lines):
                is_idle = False
                if matching := [record for record in joiner.join(fresh) if _matches(record, options)]:
                    yield matching
            if finished or is_idle:  # The rest of an unfinished line may never come.
                matching = [record for record in joiner.flush() if _matches(record, options)]
                if matching:
                    yield matching
            if finished:
                return
            if is_idle and change is not None:
                await asyncio.wait({finishing, change}, return_when=asyncio.FIRST_COMPLETED)
            else:
                await asyncio.wait({finishing}, timeout=FOLLOW_INTERVAL_S)

"""Selects the lines of a log that a request asks for: by tail, time range, stream and search text.

The work is done by generators that can be interrupted frequently, so that `log_scheduler` can share one thread fairly.
"""

from collections import deque
from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, islice
from typing import Final

from orch_agent.logs.log_files import Block, LogReader
from orch_agent.logs.log_records import LineJoiner, LogEntry, parse_record
from orch_agent.logs.log_scheduler import Steps
from orch_agent.logs.log_search import LineFinder, partial_records
from orch_agent.logs.log_times import TimeRange
from orch_model.log_losses import asks_for_history
from orch_proto import defaults
from orch_proto.node_pb2 import LogsOptions
from orch_support.loggers import report_damage

#: The size of the first window at a log's end that is read for a tail. It grows until it has enough lines.
TAIL_WINDOW_BYTES = 128 * 1024
#: How many extra lines a window must have before the tail, because the window may begin within a split line.
TAIL_SPARE_LINES = 100
#: Checking the times of a block costs as much as parsing this many records.
_FEW_RECORDS: Final = 50
#: The approximate overhead of a line in memory. It counts towards the tail limit, so empty lines are limited too.
_RECORD_OVERHEAD_BYTES = 256
#: The fraction of the client's memory limit that each tail may always use, however much its other tails use.
_ASSURED_SHARE: Final = 1 / 64


@dataclass
class TailMemory:
    """The memory that all tail buffers of one client use together, which `LOG_TAIL_BYTES` limits."""

    size_bytes: int = 0


class Selection:
    """Reads one log for one request, and yields the lines that the request's options select."""

    def __init__(self, reader: LogReader, options: LogsOptions, memory: TailMemory | None = None) -> None:
        self._reader = reader
        self._memory = memory or TailMemory()
        self._tail = _Tail(0, self._memory)
        self._options = options
        self._range = TimeRange(options)
        self._joiner = LineFinder(options) if options.grep else LineJoiner()

    def close(self) -> None:
        """Closes the log reader, and frees any lines that are buffered for a tail."""
        self._reader.close()
        self._tail.clear()

    def existing(self, *, will_follow: bool = False) -> Steps:
        """Yields the selected lines that the log already has, or only the last of them if the request has a tail.

        With `will_follow`, a search keeps the unfinished lines that do not match yet, until their remaining parts
        arrive.
        """
        count = self._options.tail_lines
        if count < 0:
            yield from self._with_losses(self._to_end())
            yield from self._last_lines(will_follow=will_follow)
            return
        late_bytes = yield from self._bytes_after_range()
        window_bytes = TAIL_WINDOW_BYTES
        while True:
            # Each window repeats the work of the previous one, so read the whole log if the window would be a large
            # part of it.
            is_whole = 8 * window_bytes > self._reader.size_bytes() - late_bytes
            self._reader.rewind()
            if not is_whole:
                self._reader.start_before_end(late_bytes + window_bytes)
            tail = self._new_tail(count)
            for entry in chain(self._to_end(), self._last_lines(will_follow=will_follow)):
                if entry is not None:
                    tail.add(entry)
                yield None
            if is_whole or not count or tail.lines >= count + TAIL_SPARE_LINES:
                if not asks_for_history(self._options):
                    self._reader.loss = None
                yield from self._loss_notice()
                yield from tail.entries()
                tail.clear()
                return
            self._joiner.clear()
            window_bytes *= 4

    def fresh(self) -> Steps:
        """Yields the selected lines that were written since the last read, when following a log.

        If the request sets `backlog_lines` and more lines than that have arrived, it yields a notice about the skipped
        lines, followed by only the newest.
        """
        self._joiner.begin_read()
        if not self._options.backlog_lines:
            return self._with_losses(self._to_end())
        return self._with_losses(self._newest_matches() if self._options.grep else self._newest_records())

    def unfinished(self, *, may_continue: bool) -> Iterator[LogEntry]:
        """Yields the selected lines that are still buffered because they have no final newline yet.

        While the lines `may_continue`, a line that has grown in the last read is left for the next read to complete.
        """
        return filter(self._is_wanted, self._joiner.flush_stalled() if may_continue else self._joiner.flush())

    def _last_lines(self, *, will_follow: bool) -> Iterator[LogEntry]:
        """Yields the selected unfinished lines with which the existing log ends."""
        self._joiner.begin_read()
        yield from self.unfinished(may_continue=will_follow)

    def _with_losses(self, steps: Steps) -> Steps:
        for step in steps:
            if self._reader.loss:
                yield from self._loss_notice()
            yield step
        yield from self._loss_notice()

    def _loss_notice(self) -> Steps:
        """Yields a notice if lines in the requested time range were deleted unread since the previous notice."""
        loss, self._reader.loss = self._reader.loss, None
        if loss is None or loss.until_unix_ms < self._options.since_unix_ms:
            return
        if 0 < self._options.until_unix_ms < loss.after_unix_ms:
            return
        yield LogEntry(loss.until_unix_ms * 1_000_000, "orch", b"", expired_until_unix_ms=loss.until_unix_ms)

    def _bytes_after_range(self) -> Generator[None, None, int]:
        """Estimates how many bytes at the log's end are newer than the requested time range, for a tail to skip.

        For a search, the result is 0: it parses few records anyway, and needs no estimate.
        """
        if not self._options.until_unix_ms or self._options.grep:
            return 0
        end = 0
        for block in self._blocks():
            if block.end and not self._range.excludes(block):
                end = self._reader.passed_bytes
            yield None
        return self._reader.passed_bytes - end

    def _new_tail(self, count: int) -> _Tail:
        self._tail.clear()
        self._tail = _Tail(count, self._memory)
        return self._tail

    def _newest_matches(self) -> Steps:
        tail = self._new_tail(self._options.backlog_lines)
        for entry in self._to_end():
            if entry is not None:
                tail.add(entry)
            yield None
        newest = [entry for entry in tail.entries() if entry.stream != "orch"]
        if 0 < len(newest) < tail.lines:
            yield _skip_notice(tail.lines - len(newest), newest[0])
        yield from newest
        tail.clear()

    def _newest_records(self) -> Steps:
        """Yields the last `backlog_lines` of the new records, after a notice with the number of skipped records.

        The skipped records are not parsed. Fewer records are kept if they outgrow a tail's assured share of memory.
        """
        newest = deque[bytes](maxlen=self._options.backlog_lines)
        total = 0
        for block in self._blocks():
            records = block.records()
            newest.extend(records)
            total += len(records)
            size_bytes = sum(map(len, newest))
            while size_bytes > defaults.LOG_TAIL_BYTES * _ASSURED_SHARE:
                size_bytes -= len(newest.popleft())
            yield None
        if total > len(newest) and (first := next(filter(None, map(parse_record, newest)), None)):
            yield from filter(self._is_wanted, self._joiner.join([_skip_notice(total - len(newest), first)]))
        yield from self._lines(newest)

    def _blocks(self) -> Iterator[Block]:
        """Yields the log's unread blocks, up to about its current end, and skips parts far outside the time range.

        The iteration ends even if the container writes faster than the caller reads.
        """
        reader = self._reader
        end = reader.passed_bytes + reader.most_unread_bytes()
        while reader.passed_bytes <= end:
            if self._may_skip and (size_bytes := self._range.skippable_bytes(reader)):
                reader.skip(size_bytes)
                yield Block(b"", 0)
            elif block := reader.read():
                yield block
            else:
                return

    @property
    def _may_skip(self) -> bool:
        """Whether records may be skipped because of their time: there is a time range, and no line is unfinished.

        A split line has the time of its last record, so all its records are needed whatever their time.
        """
        return self._range.is_limited and not self._joiner.is_within_line

    def _to_end(self) -> Steps:
        for block in self._blocks():
            records = self._joiner.candidates(block)
            yield from self._lines(islice(records, _FEW_RECORDS))
            if (further := next(records, None)) is not None and not self._is_outside_range(block):
                yield from self._lines(chain([further], records))
            yield None

    def _is_outside_range(self, block: Block) -> bool:
        return self._may_skip and self._range.excludes(block) and not list(partial_records(block))

    def _lines(self, records: Iterable[bytes]) -> Steps:
        for raw in records:
            if record := parse_record(raw):
                yield from filter(self._is_wanted, self._joiner.join([record]))
            else:
                report_damage(self._reader.path, "unreadable log lines are skipped")
            yield None

    def _is_wanted(self, entry: LogEntry) -> bool:
        options = self._options
        if not self._range.includes(entry.timestamp_unix_ns):
            return False
        if entry.skipped or not (options.stdout or options.stderr):
            return True  # Selecting neither stream means both.
        return (options.stdout and entry.stream == "stdout") or (options.stderr and entry.stream == "stderr")


def _skip_notice(count: int, following: LogEntry) -> LogEntry:
    return LogEntry(following.timestamp_unix_ns, "orch", b"%d lines skipped\n" % count, count)


class _Tail:
    """A buffer of the last `count` lines of a log, in which a split line counts once.

    It also drops its oldest lines while the client's tails together, counted in `memory`, exceed `LOG_TAIL_BYTES`.
    """

    def __init__(self, count: int, memory: TailMemory) -> None:
        self._memory = memory
        self._count = count
        #: How many lines have been added, including those that were dropped again.
        self.lines = 0
        #: The buffered entries, each with the number of its line.
        self._kept: deque[tuple[int, LogEntry]] = deque()
        #: The number of the unfinished line of each stream (stdout or stderr).
        self._unfinished: dict[str, int] = {}
        self._size_bytes = self._last_omitted = 0

    def add(self, entry: LogEntry) -> None:
        if entry.stream in self._unfinished:
            number = self._unfinished.pop(entry.stream)
        else:
            self.lines += 1
            number = self.lines
        if not entry.line.endswith(b"\n"):
            self._unfinished[entry.stream] = number
        kept = self._kept
        kept.append((number, entry))
        self._grow(len(entry.line) + _RECORD_OVERHEAD_BYTES)
        while kept and (kept[0][0] <= self.lines - self._count or self._is_too_large()):
            number, oldest = kept.popleft()
            self._grow(-len(oldest.line) - _RECORD_OVERHEAD_BYTES)
            self._last_omitted = max(self._last_omitted, number)

    def clear(self) -> None:
        self._kept.clear()
        self._grow(-self._size_bytes)

    def _grow(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        self._memory.size_bytes += size_bytes

    def _is_too_large(self) -> bool:
        limit = defaults.LOG_TAIL_BYTES
        return self._memory.size_bytes > limit and self._size_bytes > limit * _ASSURED_SHARE and len(self._kept) > 1

    def entries(self) -> Iterator[LogEntry]:
        unwanted = max(0, self.lines - self._count)
        if self._kept and self._last_omitted > unwanted:
            note = b"the tail is too large, so its start is omitted; leave out --tail to read everything"
            yield LogEntry(self._kept[0][1].timestamp_unix_ns, "orch", note)
        yield from (entry for number, entry in sorted(self._kept, key=lambda pair: pair[0]) if number > unwanted)

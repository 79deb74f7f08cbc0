"""Searches a log for a fixed string, without parsing the records that cannot contain it."""

import json
from collections.abc import Iterable, Iterator
from ctypes import c_char_p, c_size_t, c_void_p
from dataclasses import replace
from typing import Final, override

from orch_agent.logs.log_files import Block
from orch_agent.logs.log_records import LineJoiner, LogEntry
from orch_kernel.calls import function
from orch_model.log_text import LogText
from orch_proto import defaults
from orch_proto.node_pb2 import LogsOptions

#: The shortest record that can be a non-final part of a split line. The runtime splits a long line up to three bytes
#: early, to keep a UTF-8 character whole.
PART_BYTES = defaults.LOG_LINE_BYTES - 3
_HEAD_BYTES: Final = len('{"log":"')
#: For a text of this length or more, memmem(3) is up to three times as fast as `bytes.find`.
_MEMMEM_BYTES: Final = 6
_memmem: Final = function("memmem", c_char_p, c_size_t, c_char_p, c_size_t, result=c_void_p, may_block=True)


def partial_records(block: Block) -> Iterator[int]:
    """Yields the offsets of a block's records that may be a non-final part of a split line, without parsing any.

    The runtime marks such records with a tab. Logs that orch 0.2.0 wrote have no tabs, and only long lines are split.
    """
    data, end = block
    tab = -1
    while (tab := data.find(b"\t", tab + 1, end)) >= 0:
        yield data.rfind(b"\n", 0, tab) + 1
    start = 0
    while start + PART_BYTES < end:
        newline = data.rfind(b"\n", start, start + PART_BYTES)
        if newline < 0:
            yield start
            newline = data.index(b"\n", start)
        start = newline + 1


class LineFinder(LineJoiner):
    """A `LineJoiner` that yields only the lines containing the search text, each with a final newline as in grep.

    A line that is longer than `LOG_BATCH_BYTES` is searched in parts, and each matching part is yielded as a line.
    """

    def __init__(self, options: LogsOptions) -> None:
        super().__init__()
        self._text = LogText(options)
        self._escaped = json.dumps(self._text.wanted.decode())[1:-1].encode()
        self._alphabet = set(self._escaped)
        #: The streams whose current line has matched, and has been yielded in part by `flush_stalled`.
        self._matched: set[str] = set()

    @property
    @override
    def is_within_line(self) -> bool:
        """Whether a split line has begun and its remaining records are still to come."""
        return bool(self._unfinished or self._matched)

    @override
    def clear(self) -> None:
        """Forgets the unfinished lines."""
        super().clear()
        self._matched.clear()

    @override
    def candidates(self, block: Block) -> Iterator[bytes]:
        """Yields the unparsed records of a block that may belong to a matching line.

        Pass each record to `join` before taking the next, because the choice depends on whether a line is unfinished.
        """
        data, end = block
        position = 0
        for start in sorted({*self._hits(block), *partial_records(block), end}):
            while position <= start:
                if not self.is_within_line:
                    position = start
                if position == end:
                    return
                newline = data.index(b"\n", position)
                yield data[position:newline]
                position = newline + 1

    def _hits(self, block: Block) -> Iterator[int]:
        """Yields the offsets of a block's records whose raw JSON output contains the JSON-escaped search text."""
        data = self._text.fold(block.data)
        # First rule the block out by a missing byte, because searching for a single byte is many times faster.
        if not all(map(data.__contains__, self._alphabet)):
            return
        if len(self._escaped) >= _MEMMEM_BYTES and not _memmem(data, block.end, self._escaped, len(self._escaped)):
            return
        newline = -1
        while (found := data.find(self._escaped, newline + 1 + _HEAD_BYTES, block.end)) >= 0:
            newline = data.index(b"\n", found)
            # The output precedes "stream". A later match is in the stream's name or the timestamp.
            if data.find(b'"stream"', found + 1, newline) >= 0:
                yield data.rfind(b"\n", 0, found) + 1

    @override
    def join(self, records: Iterable[LogEntry]) -> Iterator[LogEntry]:
        """Yields the matching lines that these records complete, and buffers unfinished lines for the next call."""
        for record in records:
            joined = self._with_start(record)
            if record.stream in self._matched:
                if record.line.endswith(b"\n"):
                    self._matched.remove(record.stream)
                yield record
            elif record.line.endswith(b"\n"):
                yield from self._if_matching(joined)
            elif len(joined.line) < defaults.LOG_BATCH_BYTES:
                self._unfinished[record.stream] = joined
            else:
                overlap = joined.line[len(joined.line) - len(self._text.wanted) + 1 :]
                self._unfinished[record.stream] = replace(record, line=overlap)
                yield from self._if_matching(joined)

    @override
    def flush(self) -> Iterator[LogEntry]:
        """Yields the buffered unfinished lines that contain the search text, and empties the buffer."""
        for entry in super().flush():
            yield from self._if_matching(entry)

    @override
    def flush_stalled(self) -> Iterator[LogEntry]:
        """Yields the stalled lines that already contain the search text, without a newline. `join` yields their rest.

        The other lines stay buffered, because the search text may span the part that is still to come.
        """
        for entry in super().flush_stalled():
            if self._text.is_in(entry.line):
                self._matched.add(entry.stream)
                yield entry
            else:
                self._unfinished[entry.stream] = entry

    def _if_matching(self, entry: LogEntry) -> Iterator[LogEntry]:
        if self._text.is_in(entry.line):
            yield entry if entry.line.endswith(b"\n") else replace(entry, line=entry.line + b"\n")

"""Determines which parts of a log lie outside a time range, without parsing their records.

A clock can be set back, so a log is not necessarily sorted by time, and a binary search would miss lines.
"""

import re
import time
from typing import Final

from orch_agent.logs.log_files import Block, LogReader
from orch_proto.node_pb2 import LogsOptions

#: The distance in a log between two sampled timestamps.
STRIDE_BYTES = 256 * 1024
_SAMPLE_BYTES: Final = 4096
#: How far the clock may be set back between two samples, or before a log's last write, without lines being missed.
CLOCK_STEP_S: Final = 3600
_YEAR_9999_S: Final = 253_370_764_800
#: Matches a record's timestamp, and captures it to the second. A container's output cannot imitate this, because its
#: quotes and newlines are escaped.
_SECOND: Final = re.compile(rb'"time":"(.{19})[.0-9]{0,10}Z"}\n')


def _as_written(unix_s: int) -> bytes:
    """Formats a Unix time to the second as log records do, so that comparing the bytes compares the times."""
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(min(max(unix_s, 0), _YEAR_9999_S))).encode()


class TimeRange:
    """The time range of a logs request (``since`` and ``until``), with fast checks on unparsed log data."""

    def __init__(self, options: LogsOptions) -> None:
        self.is_limited = bool(options.since_unix_ms or options.until_unix_ms)
        self._since_ns = options.since_unix_ms * 1_000_000
        self._until_ns = options.until_unix_ms * 1_000_000 or _YEAR_9999_S * 10**9
        since_s, until_s = self._since_ns // 10**9, self._until_ns // 10**9
        self._first, self._last = _as_written(since_s), _as_written(until_s)
        self._long_before = _as_written(since_s - CLOCK_STEP_S)
        self._long_after = _as_written(until_s + CLOCK_STEP_S)

    def includes(self, unix_ns: int) -> bool:
        """Returns whether a time is in the range."""
        return self._since_ns <= unix_ns < self._until_ns

    def excludes(self, block: Block) -> bool:
        """Returns whether every record of a block is known to lie outside the time range."""
        first = _SECOND.search(block.data)
        if first is None or self._first <= first[1] <= self._last:
            return False
        return not any(self._first <= second <= self._last for second in set(_SECOND.findall(block.data)))

    def skippable_bytes(self, reader: LogReader) -> int:
        """Returns how many bytes the reader can skip because they are outside the time range, or 0.

        It samples the timestamps at the reader's position and `STRIDE_BYTES` ahead. The bytes between can be skipped if
        the two are in order, and both are more than `CLOCK_STEP_S` before the range or both that far after it.
        """
        here = _SECOND.search(reader.peek(0, _SAMPLE_BYTES))
        if here is None or self._long_before <= here[1] <= self._long_after:
            return 0
        ahead = _SECOND.search(reader.peek(STRIDE_BYTES, _SAMPLE_BYTES))
        if ahead and (here[1] <= ahead[1] < self._long_before or self._long_after < here[1] <= ahead[1]):
            return STRIDE_BYTES + ahead.end()
        return 0

"""Resumes an interrupted log stream without repeating or losing lines.

The client does this when it loses its manager, and the manager does it when it loses a node.
"""

import zlib
from typing import Final

from orch_proto.control_pb2 import LogsRequest
from orch_proto.node_pb2 import LogLine

#: Resumed logs start this long before the newest line seen, because the clocks of nodes differ.
LOG_OVERLAP_MS: Final = 60_000


class LogCursor:
    """Remembers which log lines were shown, so that a reopened stream neither repeats nor skips any.

    Args:
        request: the original request.
        started_ms: when it was made.
    """

    def __init__(self, request: LogsRequest, started_ms: int) -> None:
        self._request = request
        # The earliest time for a resumed request. Lines that --tail left out must not appear later.
        self._floor_ms = max(request.options.since_unix_ms, started_ms if request.options.tail_lines >= 0 else 0)
        self._is_first = True
        # The last timestamp shown and the number of lines with that timestamp, by (task ID, stream).
        self._shown: dict[tuple[str, str], tuple[int, int]] = {}
        self._to_skip: dict[tuple[str, str], tuple[int, int]] = {}
        # The length and checksum of what was shown of a line that has not ended yet, by (task ID, stream).
        self._unfinished: dict[tuple[str, str], tuple[int, int]] = {}

    def next_request(self) -> LogsRequest:
        """Returns the request with which to open or reopen the log stream.

        The first call returns the original request. Later calls return a request that starts somewhat before the newest
        line shown, and `advance` then filters out the duplicates.
        """
        if self._is_first:
            self._is_first = False
            return self._request
        self._to_skip = dict(self._shown)
        newest_ms = max((at_ns for at_ns, _ in self._shown.values()), default=0) // 1_000_000
        request = LogsRequest()
        request.CopyFrom(self._request)
        request.options.tail_lines = -1
        request.options.since_unix_ms = max(self._floor_ms, newest_ms - LOG_OVERLAP_MS)
        return request

    def advance(self, line: LogLine) -> bool:
        """Records a received log line. Returns True if the line is new, and False if it was already shown.

        If only the start of the line was shown before the stream was reopened, that start is removed from `line`.
        """
        if not line.task_id:
            return True
        key = (line.task_id, line.stream)
        at_ns = line.timestamp_unix_ns
        length, checksum = self._unfinished.get(key, (0, 0))
        if key in self._to_skip:
            last_ns, count = self._to_skip[key]
            if at_ns < last_ns:
                return False
            # Several lines can share a timestamp, and the outage may have come between them.
            if at_ns == last_ns and count:
                self._to_skip[key] = (last_ns, count - 1)
                return False
            del self._to_skip[key]
            # A line that has grown during the outage has a later time, so it was not among the skipped lines.
            if count and zlib.crc32(line.line[:length]) == checksum:
                line.line = line.line[length:]
        if line.line.endswith(b"\n"):
            self._unfinished.pop(key, None)
        else:
            self._unfinished[key] = (length + len(line.line), zlib.crc32(line.line, checksum))
        last_ns, count = self._shown.get(key, (0, 0))
        self._shown[key] = (at_ns, count + 1) if at_ns == last_ns else (at_ns, 1)
        return True

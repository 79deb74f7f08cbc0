"""Reads and follows logs."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import aclosing
from typing import Any

from orch._connection.connection import Connection
from orch._connection.reconnect import ending_at, resuming
from orch_model.log_cursor import LogCursor
from orch_model.log_text import LogText
from orch_proto.control_pb2 import LogsRequest
from orch_proto.node_pb2 import LogLine, LogsOptions
from orch_rpc.errors import InvalidArgument, rpc_errors
from orch_support.clock import now_unix_ms


async def read_logs(connection: Connection, request: LogsRequest, *, reconnect: bool) -> AsyncGenerator[list[LogLine]]:
    """Yields batches of lines. With `reconnect`, followed logs resume where they left off after an outage."""
    action = "read the logs"
    options = request.options
    now_ms = now_unix_ms()
    options.follow = options.follow and not 0 < options.until_unix_ms < now_ms
    cursor = LogCursor(request, now_ms)
    matches = MatchFilter(options)
    resumes = reconnect and options.follow

    def open_stream() -> Any:
        return connection.control.Logs(cursor.next_request())

    stream = resuming(connection, open_stream, action) if resumes else open_stream()
    with rpc_errors(action):
        async with aclosing(ending_at(options.until_unix_ms if options.follow else 0, stream)) as batches:
            async for batch in batches:
                lines = filter(cursor.advance, batch.lines) if resumes else batch.lines
                yield list(matches.filter(lines) if options.grep else lines)


def check_search_text(text: str) -> None:
    """Raises `InvalidArgument` for a text that cannot be searched for."""
    if re.search(r"[\n\ud800-\udfff]", text):
        raise InvalidArgument("cannot search the logs", "the text is not one line of UTF-8", "search for a part of it")


class MatchFilter:
    """Searches in place of the nodes that send all their lines, because they run orch 0.1.0."""

    def __init__(self, options: LogsOptions) -> None:
        self._text = LogText(options)
        self._tail = options.tail_lines
        self._noted: set[str] = set()

    def filter(self, lines: Iterable[LogLine]) -> Iterator[LogLine]:
        """Yields the matches and remarks. It adds a remark for each node whose tail has left out matches."""
        for line in lines:
            if line.stream == "orch" or self._text.is_in(line.line):
                yield line
            elif self._tail > 0 and line.node_id not in self._noted:
                self._noted.add(line.node_id)
                text = (
                    f"node {line.node_hostname} cannot search until the cluster is upgraded, so only the last "
                    f"{self._tail} lines of its tasks were searched; `orch logs --grep` without --tail searches all"
                )
                yield LogLine(node_hostname=line.node_hostname, stream="orch", line=text.encode())

"""Reads and follows the logs of tasks, for `Tasks.logs`."""

import re
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

from orch._connection.connection import Connection
from orch._connection.reconnect import ending_at, resuming
from orch_model.log_cursor import LogCursor
from orch_proto.control_pb2 import LogsRequest
from orch_proto.node_pb2 import LogLine
from orch_rpc.errors import InvalidArgument, rpc_errors
from orch_support.clock import now_unix_ms


async def read_logs(connection: Connection, request: LogsRequest, *, reconnect: bool) -> AsyncGenerator[list[LogLine]]:
    """Streams a logs request, and yields the log lines in batches.

    With `reconnect`, following resumes after an outage at the line where it left off.
    """
    action = "read the logs"
    options = request.options
    now_ms = now_unix_ms()
    options.follow = options.follow and not 0 < options.until_unix_ms < now_ms
    cursor = LogCursor(request, now_ms)
    resumes = reconnect and options.follow

    def open_stream() -> Any:
        return connection.control.Logs(cursor.next_request())

    stream = resuming(connection, open_stream, action) if resumes else open_stream()
    with rpc_errors(action):
        async with aclosing(ending_at(options.until_unix_ms if options.follow else 0, stream)) as batches:
            async for batch in batches:
                lines = filter(cursor.advance, batch.lines) if resumes else batch.lines
                yield list(lines)


def check_search_text(text: str) -> None:
    """Checks that a text for searching logs is a single line of valid UTF-8, and raises `InvalidArgument` if not."""
    if re.search(r"[\n\ud800-\udfff]", text):
        raise InvalidArgument("cannot search the logs", "the text is not one line of UTF-8", "search for a part of it")

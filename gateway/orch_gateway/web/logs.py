"""The web UI's ``logs`` call, which searches and follows the logs of tasks.

The output is throttled to a rate that a browser can handle, however much the tasks write.
"""

import asyncio
from bisect import bisect
from collections.abc import AsyncGenerator
from contextlib import aclosing
from itertools import accumulate
from operator import itemgetter
from typing import Final

from orch_docker.documents import Json
from orch_gateway.web.calls import Call, Route
from orch_gateway.web.feed import encode
from orch_model.log_cursor import LOG_OVERLAP_MS
from orch_proto import defaults
from orch_proto.node_pb2 import LOG_NOTICE_UNSEARCHED, LogLine
from orch_support.clock import now_unix_ms

_MESSAGE_BYTES: Final = 64_000
#: The approximate size of a log line's JSON without its text.
_ROW_BYTES: Final = 190
_PAUSE_S: Final = 0.1


class _Backlog:
    """A bounded buffer of the log lines that have not been sent to the browser yet, oldest first.

    When it overflows, the oldest lines are replaced by a count of skipped lines.
    """

    def __init__(self) -> None:
        self.rows: list[Json] = []
        #: The manager's notices about nodes whose lines do not arrive, by node ID.
        self.silent: dict[str, str] = {}
        #: Other notices about missing lines, by ``SERVICE@NODE``. The web UI does not retry to get those lines.
        self.gaps: dict[str, str] = {}
        #: The task ID and stream of each line that was truncated and has not ended yet. The rest of it is dropped.
        self._cut: set[tuple[str, str]] = set()
        #: Set when lines arrive, and when `fill` has ended.
        self.changed = asyncio.Event()

    @property
    def is_empty(self) -> bool:
        return not (self.rows or self.silent or self.gaps)

    async def fill(self, batches: AsyncGenerator[list[LogLine]]) -> None:
        async with aclosing(batches):
            async for batch in batches:
                for line in batch:
                    self._add(line)
                self.changed.set()
                self.rows.sort(key=itemgetter("at"))
                excess = len(self.rows) - defaults.WEB_UI_LOG_LINES
                if excess > 1:  # The "skipped" marker takes a row itself.
                    skipped = sum(row.get("skipped", 1) for row in self.rows[:excess])
                    self.rows[:excess] = [{"at": self.rows[excess - 1]["at"], "skipped": skipped}]

    def take(self) -> str:
        sizes = list(accumulate(_ROW_BYTES + len(row.get("text", "")) for row in self.rows))
        count = bisect(sizes, _MESSAGE_BYTES)
        message = encode({"lines": self.rows[:count], "silent": self.silent, "gaps": self.gaps})
        self.rows = self.rows[count:]
        self.silent = {}
        self.gaps = {}
        return message

    def _add(self, line: LogLine) -> None:
        data = line.line
        source = (line.task_id, line.stream)
        if not line.task_id:
            if line.node_id and line.notice != LOG_NOTICE_UNSEARCHED:
                self.silent[line.node_id] = data.decode(errors="replace")
            else:
                self.gaps[f"{line.service_name}@{line.node_hostname}"] = data.decode(errors="replace")
            return
        is_rest = source in self._cut
        is_long = len(data) > defaults.WEB_UI_LOG_LINE_BYTES
        if data.endswith(b"\n"):
            self._cut.discard(source)
        elif is_long:
            self._cut.add(source)
        row: Json = {"at": line.timestamp_unix_ns / 1e6, "task": line.task_id}
        row |= {"service": line.service_name, "slot": line.slot, "node": line.node_hostname}
        if line.skipped:
            self._cut -= {(line.task_id, "stdout"), (line.task_id, "stderr")}
            self.rows.append(row | {"skipped": line.skipped})
        elif not is_rest:
            text = data[: defaults.WEB_UI_LOG_LINE_BYTES].decode(errors="replace")
            is_unfinished = not is_long and not text.endswith("\n")
            row |= {"stream": line.stream, "cut": is_long, "unfinished": is_unfinished}
            self.rows.append(row | {"text": text if is_unfinished else text.rstrip("\r\n")})


async def _logs(call: Call) -> AsyncGenerator[Json | str]:
    """Streams log lines to the browser in batches, after a first message with the gateway's time.

    The browser must acknowledge each batch before the next is sent. After an outage, the browser resumes by making the
    call again.
    """
    yield {"now": now_unix_ms(), "overlap": LOG_OVERLAP_MS}
    batches = call.client.tasks.log_batches(
        *call.texts("targets"),
        stack=call.text("stack"),
        follow=not call.flag("once"),
        tail=call.integer("tail", defaults.WEB_UI_LOG_LINES),
        since_unix_ms=call.integer("since"),
        until_unix_ms=call.integer("until"),
        grep=call.text("grep"),
        ignore_case=bool(call.text("grep")),
        reconnect=False,
        backlog=defaults.LOG_BACKLOG_LINES,
    )
    backlog = _Backlog()
    filling = asyncio.create_task(backlog.fill(batches))
    filling.add_done_callback(lambda _: backlog.changed.set())
    try:
        while not filling.done() or not backlog.is_empty:
            if backlog.is_empty:
                backlog.changed.clear()
                await backlog.changed.wait()
                continue
            message = backlog.take()
            yield message
            # Wait for the acknowledgement, so that lines never queue up ahead of the answers to other calls.
            await call.inputs.get()
            await asyncio.sleep(len(message) / defaults.WEB_UI_LOG_BYTES_PER_S + (0 if backlog.rows else _PAUSE_S))
        filling.result()
        yield {"ended": True}
    finally:
        filling.cancel()
        await asyncio.gather(filling, return_exceptions=True)


ROUTES: Final = (Route("logs", _logs),)

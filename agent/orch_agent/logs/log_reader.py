"""Reads and follows container logs."""

import asyncio
import os
from collections.abc import AsyncGenerator
from contextlib import ExitStack, aclosing, suppress
from pathlib import Path
from weakref import WeakValueDictionary

from orch_agent.logs.log_files import LogReader, TimeSpan, log_files
from orch_agent.logs.log_records import LogEntry, parse_record
from orch_agent.logs.log_scheduler import after_time_slice, run_round_robin
from orch_agent.logs.log_selection import Selection, TailMemory
from orch_agent.logs.log_watcher import LogWatcher
from orch_proto import defaults
from orch_proto.node_pb2 import LogsOptions

#: The pause between reads of a log that keeps growing, or that cannot be watched.
FOLLOW_INTERVAL_S = 0.1
#: The pause after lines had to be skipped. It limits the cost of following a task that floods its log.
_FLOOD_PAUSE_S = 0.5
#: How much of a log's end `last_output` reads: more than the longest record, and more than it returns.
_END_BYTES = 128 * 1024
_watcher = LogWatcher()
_tail_memory = WeakValueDictionary[str, TailMemory]()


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


async def stream_records(
    path: Path,
    options: LogsOptions,
    is_finished: asyncio.Event | None,
    client: str = "",
    announced: TimeSpan | None = None,
) -> AsyncGenerator[list[LogEntry]]:
    """Yields the lines of one log that match the options, in chunks.

    With ``follow``, it continues with new lines until the container's output ends.

    Args:
        path: the log's newest file.
        options: selects the lines.
        is_finished: set when the container stops writing. None if it has already exited.
        client: identifies the requester. All readers of one client share one fair share of the reader thread, and one
            memory limit for tails.
        announced: the period that the log covered when it was found. If lines are deleted after that, before they are
            read, a notice is yielded in their place.
    """
    reader = LogReader(path, announced)
    selection = Selection(reader, options, _tail_memory.setdefault(client, TailMemory()))
    try:
        async for chunk in run_round_robin(
            client, selection.existing(will_follow=options.follow and is_finished is not None)
        ):
            yield chunk
        if options.follow and is_finished is not None:
            async with aclosing(_follow(reader, selection, is_finished, client)) as chunks:
                async for chunk in chunks:
                    yield chunk
    finally:
        after_time_slice(selection.close)


async def _follow(
    reader: LogReader, selection: Selection, is_finished: asyncio.Event, client: str
) -> AsyncGenerator[list[LogEntry]]:
    """Yields a log's new lines in chunks as they are written, until `is_finished` is set.

    An idle log is watched with inotify and read as soon as it changes. A log that keeps growing is polled.
    """
    finishing: asyncio.Future[bool] = asyncio.create_task(is_finished.wait())
    with _watcher.in_use(), ExitStack() as stack:
        stack.callback(finishing.cancel)
        while True:
            finished = is_finished.is_set()
            passed_bytes = reader.passed_bytes
            pause_s = FOLLOW_INTERVAL_S
            # Start watching before reading, so that no write is missed between the two.
            change = None if finished else _watcher.next_change(reader.path.parent)
            async for chunk in run_round_robin(client, selection.fresh()):
                if any(entry.skipped for entry in chunk):
                    pause_s = _FLOOD_PAUSE_S
                yield chunk
            is_idle = reader.passed_bytes == passed_bytes
            # Send the lines that lack a newline, because the rest may never come.
            if rest := list(selection.unfinished(may_continue=not finished)):
                yield rest
            if finished:
                return
            if is_idle and change is not None:
                await asyncio.wait({finishing, change}, return_when=asyncio.FIRST_COMPLETED)
            else:
                await asyncio.wait({finishing}, timeout=pause_s)

"""Shares one thread among all log readers, so that together they use at most one CPU core.

Clients get short time slices of the thread in round-robin order. A reader that is waiting for its caller or for new
lines uses no time slice, and a reader whose caller has disconnected gets no further ones.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final
from weakref import WeakValueDictionary

from orch_agent.logs.log_records import LogEntry
from orch_proto import defaults

#: An interruptible job: an iterator that yields log lines, and yields None at other points where it can be paused.
type Steps = Iterator[LogEntry | None]

CHUNK_LINES: Final = 500
_TIME_SLICE_S: Final = 0.02
#: How often the reader thread releases the GIL. Otherwise, the event loop would wait 5 ms for the GIL after each of its
#: system calls.
_BURST_S: Final = 0.001
_PAUSE_S: Final = 1e-6
_thread: Final = ThreadPoolExecutor(1, "logs")
_client_locks: Final[WeakValueDictionary[str, asyncio.Lock]] = WeakValueDictionary()


async def run_round_robin(client: str, steps: Steps) -> AsyncGenerator[list[LogEntry]]:
    """Runs a log-reading job in the shared thread, one time slice at a time, and yields its lines in chunks.

    All jobs of one client share a single place in the thread's queue, so a client cannot crowd out others.
    """
    is_done = False
    while not is_done:
        async with _client_locks.setdefault(client, asyncio.Lock()):
            chunk, is_done = await asyncio.get_running_loop().run_in_executor(_thread, _run_time_slice, steps)
        if chunk:
            yield chunk


def after_time_slice(clean_up: Callable[[], None]) -> None:
    """Schedules a clean-up function in the shared reader thread.

    It therefore runs only after the current time slice, which a cancelled reader may still be using.
    """
    _thread.submit(clean_up)


def _run_time_slice(steps: Steps) -> tuple[list[LogEntry], bool]:
    """Runs a job for one time slice or until a chunk is full. Returns its lines, and whether the job has ended."""
    chunk = []
    size_bytes = 0
    started_s = paused_s = time.monotonic()
    for entry in steps:
        if entry is not None:
            chunk.append(entry)
            size_bytes += len(entry.line)
            if len(chunk) == CHUNK_LINES or size_bytes >= defaults.RELAY_CHUNK_BYTES:
                return chunk, False
        elif time.monotonic() - paused_s > _BURST_S:
            time.sleep(_PAUSE_S)
            paused_s = time.monotonic()
            if paused_s - started_s > _TIME_SLICE_S:
                return chunk, False
    return chunk, True

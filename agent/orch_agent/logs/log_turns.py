"""Shares one thread among all readers of logs, so that any number of them takes one core at most.

Clients take short turns. A reader that waits for its caller or for new lines holds no turn, and one whose caller has
left gets no further turn.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final
from weakref import WeakValueDictionary

from orch_agent.logs.log_records import LogEntry
from orch_proto import defaults

#: Work that yields lines, and None wherever else it can be interrupted.
Steps = Iterator[LogEntry | None]

CHUNK_LINES: Final = 500
_TURN_S: Final = 0.02
#: After each system call, the event loop would wait 5 ms for the GIL. So the thread gives it up this often.
_BURST_S: Final = 0.001
_PAUSE_S: Final = 1e-6
_thread: Final = ThreadPoolExecutor(1, "logs")
_turns: Final[WeakValueDictionary[str, asyncio.Lock]] = WeakValueDictionary()


async def in_turns(client: str, steps: Steps) -> AsyncGenerator[list[LogEntry]]:
    """Runs steps in the thread, and yields their lines in chunks."""
    is_done = False
    while not is_done:
        async with _turns.setdefault(client, asyncio.Lock()):
            chunk, is_done = await asyncio.get_running_loop().run_in_executor(_thread, _take_turn, steps)
        if chunk:
            yield chunk


def after_turn(clean_up: Callable[[], None]) -> None:
    """Calls a function in the thread, where the turn of a cancelled reader may still be running."""
    _thread.submit(clean_up)


def _take_turn(steps: Steps) -> tuple[list[LogEntry], bool]:
    """Returns the next lines, and whether the steps have ended."""
    chunk = []
    size_bytes = 0
    started_s = paused_s = time.monotonic()
    for entry in steps:
        if entry is not None:
            chunk.append(entry)
            size_bytes += len(entry.line)
            if len(chunk) == CHUNK_LINES or size_bytes >= defaults.LOG_BATCH_BYTES:
                return chunk, False
        elif time.monotonic() - paused_s > _BURST_S:
            time.sleep(_PAUSE_S)
            paused_s = time.monotonic()
            if paused_s - started_s > _TURN_S:
                return chunk, False
    return chunk, True

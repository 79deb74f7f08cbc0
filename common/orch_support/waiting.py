"""asyncio helpers that wait for events, conditions and processes without polling, so an idle process can sleep.

See "An idle node" in docs/internals/agent.md.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any

_FIRST_REMINDER_S = 10
_REMINDER_PERIOD_S = 30


async def wait_for_event(event: asyncio.Event, timeout_s: float | None) -> None:
    """Waits until an event is set or `timeout_s` has passed, without raising. None means no timeout."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()


async def wait_until(condition: Callable[[], object], changed: asyncio.Event) -> None:
    """Waits until `condition` returns true, checking it again each time the event `changed` is set.

    Any code that may affect the condition must set `changed`.
    """
    while not condition():
        changed.clear()
        await changed.wait()


async def run_unless[T](work: Coroutine[Any, Any, T], interruption: Coroutine[Any, Any, object]) -> T | None:
    """Runs two coroutines, and returns the result of `work` unless `interruption` finishes first.

    In that case, `work` is cancelled and the result is None.
    """
    job, interrupted = asyncio.create_task(work), asyncio.create_task(interruption)
    try:
        await asyncio.wait({job, interrupted}, return_when=asyncio.FIRST_COMPLETED)
        return job.result() if job.done() else None
    finally:
        interrupted.cancel()
        if not job.done():
            job.cancel()
            await asyncio.wait({job})


async def exits_within(process: asyncio.subprocess.Process, timeout_s: float) -> bool:
    """Waits for a process to exit, and returns whether it did in time."""
    return await run_unless(process.wait(), asyncio.sleep(timeout_s)) is not None


@contextmanager
def waiting_for(subject: str, say: Callable[[str], object]) -> Iterator[None]:
    """Calls `say` with "still waiting for SUBJECT" at intervals while the block runs.

    Use it around a wait that has no time limit, so that the user can decide when to give up.
    """
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    timer: asyncio.TimerHandle

    def remind() -> None:
        nonlocal timer
        timer = loop.call_later(_REMINDER_PERIOD_S, remind)
        say(f"still waiting for {subject} after {loop.time() - started_s:.0f} s")

    timer = loop.call_later(_FIRST_REMINDER_S, remind)
    try:
        yield
    finally:
        timer.cancel()


def until_tick_s(period_s: float) -> float:
    """Returns the seconds until the event loop's clock next reaches a multiple of `period_s`.

    Periodic checks that sleep for this long wake up together, so an idle process wakes less often.
    """
    left_s = period_s - asyncio.get_running_loop().time() % period_s
    # A timer may fire slightly early, which must not cause a second wake-up for the same tick.
    return left_s if left_s > period_s / 100 else period_s

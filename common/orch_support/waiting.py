"""Waits that let an idle process sleep. See docs/decisions/0076-idle-cost.md."""

from __future__ import annotations

import asyncio
from contextlib import suppress


async def wait_for_event(event: asyncio.Event, timeout_s: float | None) -> None:
    """Waits until the event is set or the time is up. None waits without a limit."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()


def until_tick_s(period_s: float) -> float:
    """Returns the seconds until the next multiple of the period, so that periodic checks share their wake-ups."""
    left_s = period_s - asyncio.get_running_loop().time() % period_s
    return left_s if left_s > period_s / 100 else period_s  # a timer may fire slightly early

"""Cancels a coroutine at each turn of the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any


async def pass_turns(count: int) -> None:
    """Lets the event loop go round a number of times."""
    for _ in range(count):
        await asyncio.sleep(0)


async def turns_that_lose_a_cancellation(run: Callable[[], Coroutine[Any, Any, object]], turns: int = 30) -> list[int]:
    """Starts `run` again and again, and cancels it one turn later each time. Use it in virtual time.

    Returns:
        The turns after which the task did not end as cancelled before any time had passed.
    """
    lost = []
    for turn in range(turns):
        task = asyncio.create_task(run())
        await pass_turns(turn)
        assert task.cancel(), f"it ended on its own with {task.result()!r}"
        await asyncio.wait([task], timeout=1e-6)
        if not task.cancelled():
            lost.append(turn)
        while task.cancel():
            await pass_turns(1)
    return lost

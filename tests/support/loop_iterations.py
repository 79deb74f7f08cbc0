"""Cancels a coroutine at each iteration of the event loop."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any


async def pass_iterations(count: int) -> None:
    """Lets the event loop go round a number of times."""
    for _ in range(count):
        await asyncio.sleep(0)


async def iterations_that_lose_a_cancellation(
    run: Callable[[], Coroutine[Any, Any, object]], iterations: int = 30
) -> list[int]:
    """Starts `run` again and again, and cancels it one iteration later each time. Use it in virtual time.

    Returns:
        The iterations after which the task did not end as cancelled before any time had passed.
    """
    lost = []
    for iteration in range(iterations):
        task = asyncio.create_task(run())
        await pass_iterations(iteration)
        assert task.cancel(), f"it ended on its own with {task.result()!r}"
        await asyncio.wait([task], timeout=1e-6)
        if not task.cancelled():
            lost.append(iteration)
        while task.cancel():
            await pass_iterations(1)
    return lost

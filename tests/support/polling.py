"""Waits for a condition in asynchronous tests."""

import asyncio
from collections.abc import Callable


async def until(condition: Callable[[], object]) -> None:
    """Polls a condition until it holds. Raises TimeoutError after 30 s."""
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110 -- there is no event to wait for
            await asyncio.sleep(0.01)

"""Spreads work that many sessions start at the same moment over several iterations of the event loop."""

import asyncio


class IterationLimit:
    """An async context manager that lets at most `limit` asyncio tasks enter in each iteration of the event loop.

    Tasks enter in order of arrival. A permit is released only in the iteration after its task has left the block.
    """

    def __init__(self, limit: int) -> None:
        self._permits = asyncio.Semaphore(limit)

    async def __aenter__(self) -> None:
        await self._permits.acquire()

    async def __aexit__(self, *_error: object) -> None:
        asyncio.get_running_loop().call_soon(self._permits.release)

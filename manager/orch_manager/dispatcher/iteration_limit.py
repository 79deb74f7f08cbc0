"""Spreads work that many sessions start at the same moment over several iterations of the event loop."""

from __future__ import annotations

import asyncio


class IterationLimit:
    """Admits `limit` tasks at a time, in order. A permit becomes free only in the iteration after its task has left."""

    def __init__(self, limit: int) -> None:
        self._permits = asyncio.Semaphore(limit)

    async def __aenter__(self) -> None:
        await self._permits.acquire()

    async def __aexit__(self, *_error: object) -> None:
        asyncio.get_running_loop().call_soon(self._permits.release)

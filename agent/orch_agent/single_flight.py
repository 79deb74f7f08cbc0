"""Deduplicates concurrent runs of the same asynchronous work, like Go's `singleflight`."""

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from typing import Any


class SingleFlight[Result]:
    """Deduplicates concurrent asynchronous work: callers with the same key share one run and its result.

    Results are not cached, so a later call with that key runs the work again.
    """

    def __init__(self) -> None:
        self._running: dict[Hashable, asyncio.Task[Result]] = {}

    async def run(self, key: Hashable, start: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        """Starts the work for `key` by calling `start`, or joins the run in progress, and returns its result.

        If the work fails, every caller gets its error. The work continues even if every caller is cancelled.
        """
        if key not in self._running:
            self._running[key] = asyncio.create_task(start(), name=str(key))
            self._running[key].add_done_callback(lambda _: self._finish(key))
        return await asyncio.shield(self._running[key])

    def _finish(self, key: Hashable) -> None:
        done = self._running.pop(key)
        if not done.cancelled():
            done.exception()  # Mark the exception as retrieved, because all callers may have been cancelled.

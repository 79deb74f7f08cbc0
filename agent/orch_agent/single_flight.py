"""Lets concurrent callers share one run of the same work."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from typing import Any, Generic, TypeVar

_Result = TypeVar("_Result")


class SingleFlight(Generic[_Result]):
    """The work in progress, by key. Results are not cached."""

    def __init__(self) -> None:
        self._running: dict[Hashable, asyncio.Task[_Result]] = {}

    async def run(self, key: Hashable, start: Callable[[], Coroutine[Any, Any, _Result]]) -> _Result:
        """Returns the result of the work under `key`, or raises its error. Calls `start` if none is in progress.

        The work continues even if every caller is cancelled.
        """
        if key not in self._running:
            self._running[key] = asyncio.create_task(start(), name=str(key))
            self._running[key].add_done_callback(lambda _: self._finish(key))
        return await asyncio.shield(self._running[key])

    def _finish(self, key: Hashable) -> None:
        done = self._running.pop(key)
        if not done.cancelled():
            done.exception()  # mark it as retrieved, because all callers may have been cancelled

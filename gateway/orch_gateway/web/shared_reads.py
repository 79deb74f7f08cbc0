"""Lets the browser tabs of one feed share polled data that no watch covers, such as usage and volumes."""

import asyncio
import time
from collections.abc import Callable, Coroutine, Hashable
from dataclasses import dataclass
from typing import Any, Final

#: How long a result is kept. Tabs repeat their reads more often than this, so an older result has no readers left.
_KEPT_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class _Read:
    cache_version: object
    started_s: float
    task: asyncio.Task[Any]

    def serves(self, cache_version: object) -> bool:
        if not self.task.done():
            return True
        return self.cache_version == cache_version and not self.task.cancelled() and self.task.exception() is None


class SharedReads:
    """A cache of the latest read for each key, which also lets concurrent callers share one read."""

    def __init__(self) -> None:
        self._reads: dict[Hashable, _Read] = {}

    async def result[T](self, key: Hashable, cache_version: object, read: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Returns the result of `read` for a key, reusing a running or cached read if possible.

        `cache_version` is any value that changes when the data should be read again, such as the number of a polling
        round. A finished read is reused only if it succeeded and had the same `cache_version`.
        """
        if key not in self._reads or not self._reads[key].serves(cache_version):
            now_s = time.monotonic()
            self._reads = {other: each for other, each in self._reads.items() if now_s - each.started_s < _KEPT_S}
            self._reads[key] = _Read(cache_version, now_s, asyncio.create_task(read()))
        result: T = await asyncio.shield(self._reads[key].task)
        return result

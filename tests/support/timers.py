"""Records the timers of an event loop, so that tests can notice polling without measuring time."""

import asyncio
import inspect
import re
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from support.paths import TESTS

_HELPERS = re.compile(r"/asyncio/|/orch_support/waiting\.py")


class Timers:
    """The timers that orch sets on the running loop from now on, each named by the line that set it."""

    def __init__(self) -> None:
        #: How often the timers of each line have fired.
        self.fired: Counter[str] = Counter()
        #: The loop times at which any has fired, in hundredths of a second.
        self.wakeups: set[int] = set()
        self._pending: list[tuple[str, float, asyncio.TimerHandle]] = []
        self._loop = asyncio.get_running_loop()
        self._call_at = self._loop.call_at
        self._loop.call_at = self._record  # type: ignore[method-assign, assignment]

    def _record(self, when: float, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        frame = inspect.currentframe()
        while frame and (frame := frame.f_back) and _HELPERS.search(frame.f_code.co_filename):
            pass
        if frame is None or frame.f_code.co_filename.startswith(str(TESTS)):
            return self._call_at(when, callback, *args, context=context)
        name = f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"

        def fire() -> None:
            self.fired[name] += 1
            self.wakeups.add(round(when * 100))
            handle.cancel()
            callback(*args)

        handle = self._call_at(when, fire, context=context)
        self._pending.append((name, when - self._loop.time(), handle))
        return handle

    def clear(self) -> None:
        """Forgets what has fired."""
        self.fired.clear()
        self.wakeups.clear()

    def shorter_than(self, limit_s: float) -> list[str]:
        """Returns the pending timers that were set for less than this. A loop that polls always has one."""
        self._pending = [each for each in self._pending if not each[2].cancelled()]
        return [name for name, delay_s, _ in self._pending if delay_s < limit_s]

    async def wait_until_quiet(self, limit_s: float = 10.0) -> None:
        """Waits until no timer shorter than this is pending, several times in a row."""
        quiet = 0
        for _ in range(2000):
            fired = self.fired.total()
            await asyncio.sleep(0.005)
            quiet = 0 if self.shorter_than(limit_s) or self.fired.total() > fired else quiet + 1
            if quiet == 3:
                return
        raise AssertionError(f"these keep waking the loop: {self.shorter_than(limit_s)}")

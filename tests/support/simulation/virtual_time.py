"""An event loop with a virtual clock. Waiting takes no real time, and ordering is deterministic."""

import asyncio
import math
import selectors
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock


class _JumpingSelector(selectors.DefaultSelector):  # type: ignore[misc,valid-type]  # chosen by the platform
    """A selector that advances the clock instead of sleeping."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 1_000_000.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Polls, and advances the clock by the timeout if nothing is ready."""
        # The loop's own descriptor only wakes it up, so most simulations need no system call.
        ready = super().select(0) if len(self.get_map()) > 1 else []
        if not ready:
            if timeout is None:
                raise RuntimeError("nothing is left to wait for: the simulation is stuck")
            self.now_s += max(0.0, timeout)
            if self.now_s > 2**24:  # after half a year, asyncio's tolerance for timers is lost in rounding
                self.now_s = math.nextafter(self.now_s, math.inf)
        return list(ready)


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop that runs in virtual time."""

    def __init__(self) -> None:
        self._jumping = _JumpingSelector()
        super().__init__(self._jumping)

    def time(self) -> float:
        """Returns the virtual time in seconds."""
        return self._jumping.now_s

    def run_in_executor[T](self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        """Runs a function at once. Waiting for a real thread would look like idleness and advance the clock."""
        del executor
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future


class LoopClock:
    """A manager clock driven by the event loop's time."""

    #: How far the wall clock is ahead; tests change it to step the clock.
    offset_ms = 0

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def unix_ms(self) -> int:
        """Returns milliseconds since the epoch."""
        return int(self._loop.time() * 1000) + self.offset_ms

    def monotonic_s(self) -> float:
        """Returns the loop's time in seconds."""
        return self._loop.time()


def untimed_batches() -> AbstractContextManager[float]:
    """Keeps a busy machine from splitting a store's batch, which normally ends after some real time."""
    return mock.patch("orch_manager.store.store._BATCH_BUDGET_S", math.inf)


def run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine in a new virtual-time loop."""
    with untimed_batches(), asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(coroutine)

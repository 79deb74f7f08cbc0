"""An event loop in virtual time that measures, in CPU time, how long it is kept from its next iteration."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from support.simulation.virtual_time import VirtualTimeLoop

_SAMPLE_S = 0.002


class MeteredLoop(VirtualTimeLoop):
    """Records the longest iteration of the loop, and the longest time that a thread holds the GIL."""

    def __init__(self) -> None:
        super().__init__()
        self.longest_stall_s = 0.0
        #: The CPU time of the loop's thread at the start of this iteration, plus what does not count.
        self.iteration_started_s = time.thread_time()
        self._thread = ThreadPoolExecutor(1)
        self._thread_clock = self._thread.submit(lambda: time.pthread_getcpuclockid(threading.get_ident())).result()

    def _run_once(self) -> None:
        self.iteration_started_s = time.thread_time()
        super()._run_once()  # type: ignore[misc]
        self.longest_stall_s = max(self.longest_stall_s, time.thread_time() - self.iteration_started_s)

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """Runs a function in a thread, and waits for it to keep the order of events the same in every run."""
        del executor
        with not_counted():
            before_s, done = time.clock_gettime(self._thread_clock), threading.Event()
            running = self._thread.submit(func, *args)
            running.add_done_callback(lambda _: done.set())
            is_done = False
            while not is_done:
                is_done = done.wait(_SAMPLE_S)
                now_s = time.clock_gettime(self._thread_clock)
                self.longest_stall_s, before_s = max(self.longest_stall_s, now_s - before_s), now_s
        # As on a real loop, the result arrives in a later iteration. Otherwise a series of calls would count as one
        # stall.
        result = self.create_future()
        self.call_soon(_copy_outcome, running, result)
        return result


def _copy_outcome(source: Future[Any], target: asyncio.Future[Any]) -> None:
    if target.cancelled():
        return
    if (error := source.exception()) is not None:
        target.set_exception(error)
    else:
        target.set_result(source.result())


@contextmanager
def not_counted() -> Iterator[None]:
    """Excludes the fuzzer's own work from the current iteration."""
    loop: Any = asyncio.get_running_loop()
    used_s = time.thread_time() - loop.iteration_started_s
    try:
        yield
    finally:
        loop.iteration_started_s = time.thread_time() - used_s

"""A worker thread that runs blocking disk operations in order.

It has less overhead than an executor, which matters because every log write uses it.
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

#: The duration below which a job counts as fast. Such a job blocks the event loop no longer than dispatching it to the
#: thread would.
_FAST_JOB_S = 0.001
#: Consecutive fast jobs required before one may run inline. Limits how often a slow sync blocks the loop.
_INLINE_AFTER_JOBS = 32
#: Called on the event loop with a job's result or error.
Done = Callable[[Any, BaseException | None], None]


class LogWorker:
    """A single worker thread that runs blocking disk jobs in the order in which they were submitted.

    Its queue is unbounded, so callers must limit what they submit.
    """

    def __init__(self, name: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._jobs: SimpleQueue[tuple[Callable[[], Any], Done] | None] = SimpleQueue()
        #: Submitted jobs that have not been reported yet. Only accessed on the event loop.
        self._pending = 0
        #: Number of consecutive fast jobs.
        self._fast_jobs = 0
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, job: Callable[[], Any], done: Done, *, brief: bool = False) -> None:
        """Runs a job after all earlier ones and reports its outcome on the event loop.

        Args:
            job: The function to run.
            done: The completion callback. It is never called before this method returns.
            brief: Whether the job is a small write that may run inline while the disk is fast. Two thread switches can
                cost as much as the sync.
        """
        if brief and not self._pending and self._fast_jobs >= _INLINE_AFTER_JOBS:
            result, error = self._timed(job)
            self._loop.call_soon(done, result, error)
            return
        self._pending += 1
        self._jobs.put((job, done))

    async def run[T](self, job: Callable[[], T]) -> T:
        """Runs a job in the thread and returns its result. Cancelling the caller does not cancel the job."""
        outcome: asyncio.Future[T] = self._loop.create_future()

        def done(result: Any, error: BaseException | None) -> None:
            if outcome.done():
                return
            if error is None:
                outcome.set_result(result)
            else:
                outcome.set_exception(error)

        self.submit(job, done)
        return await outcome

    def close(self) -> None:
        """Stops the thread after the queued jobs."""
        self._jobs.put(None)

    def _run(self) -> None:
        while (task := self._jobs.get()) is not None:
            job, done = task
            result, error = self._timed(job)
            with contextlib.suppress(RuntimeError):  # Raised if the event loop is already closed.
                self._loop.call_soon_threadsafe(self._report, done, result, error)

    def _report(self, done: Done, result: Any, error: BaseException | None) -> None:
        self._pending -= 1
        done(result, error)

    def _timed(self, job: Callable[[], Any]) -> tuple[Any, BaseException | None]:
        """Runs a job and returns its result and its error, one of which is None. Also tracks whether it was fast."""
        started_s = time.perf_counter()
        try:
            return job(), None
        except BaseException as error:  # the waiting caller must see every failure
            return None, error
        finally:
            duration_s = time.perf_counter() - started_s
            self._fast_jobs = self._fast_jobs + 1 if duration_s < _FAST_JOB_S else 0

"""Makes sure that a cancelled task ends, even if something fails at the same moment.

asyncio delivers a cancellation once, as an exception, and another exception can take its place: the error of a task
group's child, of a gRPC stream that has just broken, or of a ``finally`` block. A loop that catches that error and
retries would then run for ever.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from types import TracebackType
from typing import Any, Self, override

from orch_support import loggers

_log = loggers.get("asyncio")


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # this thread has no event loop
        return None


class CancellationGuard:
    """A context manager that keeps an error from hiding the cancellation of the current asyncio task.

    If the task is cancelled during the block and the block then raises another error, the guard raises `CancelledError`
    instead. Put it inside the ``try`` of a retry loop. Cancellations from before the guard was created do not count, so
    clean-up code can still retry.
    """

    def __init__(self) -> None:
        self._task = _current_task()
        self._cancellations = self._task.cancelling() if self._task else 0

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, Exception):
            self.raise_if_cancelled(error)

    def raise_if_cancelled(self, error: Exception) -> None:
        """Logs `error` and raises `CancelledError` if the task was cancelled after this guard was created.

        Otherwise it does nothing.
        """
        # An asynchronous generator can be resumed by another task than the one that entered the block.
        if self._task is None or self._task is not _current_task():
            return
        if self._task.cancelling() > self._cancellations:
            _log.info("asyncio.failed_while_cancelled", name=self._task.get_name(), error=repr(error))
            raise asyncio.CancelledError from error


class TaskGroup(asyncio.TaskGroup):  # noqa: TID251 -- this is its replacement
    """An `asyncio.TaskGroup` that never loses a cancellation from outside to an error in one of its tasks.

    If both happen at once, the group raises `CancelledError` instead of the errors.
    """

    @override
    async def __aenter__(self) -> Self:
        self._guard = CancellationGuard()
        return await super().__aenter__()

    @override
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with self._guard:
            try:
                await super().__aexit__(kind, error, traceback)
            except ExceptionGroup:
                # asyncio repeats any cancellation, even one from before the group. Take it here, so that it does not
                # interrupt the caller's clean-up. The guard raises it again if it is new.
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(0)
                raise


@asynccontextmanager
async def first_error_group() -> AsyncIterator[TaskGroup]:
    """Yields a task group that raises its first error directly, instead of wrapped in an `ExceptionGroup`.

    Use it where callers catch errors by their type.
    """
    try:
        async with TaskGroup() as group:
            yield group
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None

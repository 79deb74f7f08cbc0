"""Works around a memory leak in grpcio, which does not free operations that fail or are cancelled.

Every read and write of `grpc.aio` goes through the coroutine ``execute_batch``. The coroutine starts the operations,
awaits a future, and then frees their memory, but skips that last step if the future raises. So each client that
disconnects leaks memory. Decision 77 has the figures.
"""

import asyncio
from collections.abc import Coroutine, Generator
from functools import partial
from importlib import import_module
from typing import Any, Final

import grpc

from orch_support import loggers

_log = loggers.get("rpc")
#: The newest grpcio version (major, minor) whose private ``execute_batch`` is known to work as described above.
_LAST_VERSION: Final = (1, 86)
_GRPC_NAMES: Final = vars(import_module("grpc._cython.cygrpc"))
_grpc_execute_batch: Final[Any] = _GRPC_NAMES.get("execute_batch")


def free_abandoned_operations() -> None:
    """Installs the fix for the memory leak by wrapping grpcio's ``execute_batch`` for the whole process.

    Does nothing if grpcio is newer than `_LAST_VERSION`, because its private code may have changed.
    """
    if tuple(map(int, grpc.__version__.split(".")[:2])) <= _LAST_VERSION:
        _GRPC_NAMES["execute_batch"] = _execute_batch


class _Completion:
    """A substitute for the future that grpcio's ``execute_batch`` awaits.

    Unlike a real future, it never raises into the coroutine, which therefore always reaches its clean-up code. The
    result or error is delivered through the future `outcome` instead.
    """

    def __init__(self, batch: Coroutine[None, None, None], outcome: asyncio.Future[None]) -> None:
        self._batch = batch
        self._outcome = outcome

    def __await__(self) -> Generator[None]:
        yield

    def cancelled(self) -> bool:
        return False

    def set_exception(self, error: Exception) -> None:
        if not self._outcome.done():
            self._outcome.set_exception(error)
        self.set_result(None)

    def set_result(self, _result: None) -> None:
        try:
            self._batch.send(None)
        except StopIteration:
            if not self._outcome.done():
                self._outcome.set_result(None)
        except Exception as error:
            if self._outcome.done():
                _log.exception("call.failed", error)
            else:
                self._outcome.set_exception(error)


async def _execute_batch(call: object, operations: object, loop: asyncio.AbstractEventLoop) -> None:
    batch = _grpc_execute_batch(call, operations, loop)
    outcome = loop.create_future()
    # Before its only `await`, grpcio's coroutine creates exactly one future, and gets a `_Completion` instead.
    # Overriding `create_future` is safe because nothing else runs on the loop meanwhile.
    vars(loop)["create_future"] = partial(_Completion, batch, outcome)
    try:
        batch.send(None)
    finally:
        del vars(loop)["create_future"]
    try:
        await outcome
    finally:
        # Breaks a reference cycle: the future's exception refers to this frame, which holds the call and its message.
        del outcome

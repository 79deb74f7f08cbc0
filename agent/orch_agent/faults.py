"""Isolates unexpected exceptions, so that a failure on one task, service or network does not stop the agent."""

import time
from dataclasses import dataclass, field
from typing import Final

from orch_rpc.rate_limit import RateLimit
from orch_support import loggers
from orch_support.cancellation import CancellationGuard

_log = loggers.get("worker")
#: Limits the log to about one error a minute for each object, because periodic work would fail every time.
_LOGGED: Final = RateLimit(1 / 60, 1)


@dataclass(frozen=True, slots=True)
class FaultBoundary:
    """A context manager that logs and suppresses an exception, so that one faulty object cannot stop the agent.

    If the asyncio task was cancelled meanwhile, the cancellation is raised instead.
    """

    #: The ID of the task, service or network that the block works on.
    object_id: str
    _guard: CancellationGuard = field(default_factory=CancellationGuard, init=False)

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        if not isinstance(error, Exception):
            return False
        now_s = time.monotonic()
        if not _LOGGED.delay_s(self.object_id, now_s):
            _LOGGED.charge(self.object_id, now_s)
            _log.exception("object.reconcile_error", error, id=self.object_id)
        self._guard.raise_if_cancelled(error)
        return True

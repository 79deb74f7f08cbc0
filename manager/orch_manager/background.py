"""The loop that the leader's background services share, and their policy on errors.

An error in a background service is logged, and the work is retried. It never ends the manager, because the
next leader would fail on the same state. Only the loss of the leadership ends a service.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final

from orch_consensus.errors import ConsensusError, DatastoreStopped, NotLeader
from orch_manager.store.errors import StoreError
from orch_rpc.errors import OrchError
from orch_support import loggers
from orch_support.cancellation import CancellationGuard
from orch_support.waiting import wait_for_event

_log = loggers.get("manager")
_FIRST_RETRY_S: Final = 1.0
_LONGEST_RETRY_S: Final = 30.0
#: How often each background service has met an unexpected error in this process, by its name. It is a metric.
crash_counts: Final[Counter[str]] = Counter()


async def repeat(
    name: str, step: Callable[[], Awaitable[float | None]], wake: asyncio.Event | None = None, *, pause_s: float = 0.0
) -> None:
    """Runs a step again and again until it is cancelled. A step that fails is retried with exponential backoff.

    Args:
        name: the name of the service in logs and metrics.
        step: does the work that is due. It returns the seconds until more is due, or None if only `wake` can tell.
        wake: starts the next step early when it is set, even if that happens during a step.
        pause_s: the shortest time between two steps, which lets one step handle a burst of changes.

    Raises:
        NotLeader, DatastoreStopped: this manager is no longer the leader. They may be inside an `ExceptionGroup`.
    """
    wake = wake or asyncio.Event()
    retry_s = _FIRST_RETRY_S
    while True:
        wake.clear()
        try:
            with CancellationGuard():
                wait_s = await step()
        except Exception as error:
            if _ends_leadership(error):
                raise
            report_error(name, error)
            await asyncio.sleep(retry_s)
            retry_s = min(2 * retry_s, _LONGEST_RETRY_S)
            continue
        retry_s = _FIRST_RETRY_S
        await asyncio.sleep(pause_s)
        await wait_for_event(wake, None if wait_s is None else wait_s - pause_s)


def report_error(name: str, error: Exception) -> None:
    """Logs an error of a background service. An unexpected error is a bug, so it is counted and gets a traceback."""
    if isinstance(error, OrchError | ConsensusError | StoreError):
        _log.warning("background.failed", service=name, reason=error)
    else:
        crash_counts[name] += 1
        _log.exception("background.crashed", error, service=name)


def _ends_leadership(error: Exception) -> bool:
    errors = ExceptionGroup("", [error])
    return errors.subgroup((NotLeader, DatastoreStopped)) is not None

"""Waits until services have converged or clearly will not."""

from __future__ import annotations

import asyncio
import copy
import enum
import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final

from orch._connection.connection import Connection
from orch._convergence.evaluation import STALLED, ServiceConvergence, ServiceProgress
from orch._convergence.monitor import TaskMonitor
from orch._convergence.pulls import PullTracker, TaskTransfer
from orch._convergence.watch import StackState, follow, read_current
from orch_proto import defaults
from orch_proto.control_pb2 import Filter
from orch_proto.types_pb2 import UPDATE_STATE_COMPLETED, UPDATE_STATE_ROLLBACK_COMPLETED
from orch_rpc.errors import OrchError

WAIT_TIMEOUT_S: Final = defaults.DEPLOY_TIMEOUT_MS / 1000
TICK_S: Final = 0.1  # monitor periods end without an event from the manager
SETTLE_S: Final = 3.0  # gives a node time to return, or a stopping task time to free its resources
_REPORTED_SERVICES: Final = 10
#: The states in which waiting longer changes nothing.
_FINAL: Final = {ServiceConvergence.CONVERGED, *STALLED}


class Outcome(enum.Enum):
    """How a wait ended."""

    #: All services run as desired, and all jobs have completed.
    CONVERGED = "converged"
    #: Tasks keep crashing, or have failed and will not be restarted.
    FAILED = "failed"
    #: An update was rolled back or paused.
    ROLLED_BACK = "rolled back or paused"
    #: No node can run some tasks. They start as soon as they fit.
    UNPLACEABLE = "cannot be placed"
    #: The time limit has passed. The cluster keeps trying.
    TIMED_OUT = "timed out"


@dataclass(frozen=True, slots=True)
class Progress:
    """The state of the awaited services at one moment."""

    #: The services, ordered by name.
    services: Sequence[ServiceProgress]
    #: The largest image download that each service is waiting for, by service name.
    transfers: Mapping[str, TaskTransfer] = field(default_factory=dict)
    #: Set in the last value of a wait, and None before.
    outcome: Outcome | None = None

    @property
    def unconverged(self) -> list[ServiceProgress]:
        """The first ten services that have not converged."""
        return [each for each in self.services if each.verdict is not ServiceConvergence.CONVERGED][:_REPORTED_SERVICES]

    @property
    def reasons(self) -> str:
        """Why the `unconverged` services have not converged, for the user."""
        return "; ".join(f"{each.name}: {each.reason or each.verdict.value}" for each in self.unconverged)


class NotConvergedError(OrchError):
    """Raised when a wait ends with an outcome other than `Outcome.CONVERGED`."""

    def __init__(self, what: str, advice: str, progress: Progress) -> None:
        super().__init__(what, progress.reasons, advice)
        #: The last state of the services, with the outcome.
        self.progress = progress


def outcome_of(services: Sequence[ServiceProgress]) -> Outcome | None:
    """Returns the outcome for a final state, or None to keep waiting. `is_stuck` covers unplaced tasks."""
    verdicts = {service.verdict for service in services}
    if verdicts <= {ServiceConvergence.CONVERGED}:
        return Outcome.CONVERGED
    if ServiceConvergence.UNPLACED in verdicts or not verdicts <= _FINAL:
        return None
    return Outcome.FAILED if ServiceConvergence.FAILED in verdicts else Outcome.ROLLED_BACK


def is_stuck(services: Sequence[ServiceProgress]) -> bool:
    """Returns whether some tasks cannot be placed and no other service is making progress."""
    verdicts = {service.verdict for service in services}
    return ServiceConvergence.UNPLACED in verdicts and verdicts <= _FINAL


async def follow_progress(
    connection: Connection,
    name: str,
    filters: Sequence[Filter],
    *,
    names: frozenset[str],
    since_unix_ms: int,
    timeout_s: float,
) -> AsyncGenerator[Progress]:
    """Yields the progress of services until they converge, fail or time out. The last value has the outcome.

    Args:
        connection: reaches the cluster.
        name: the stack or the services, for messages.
        filters: selects the objects to watch.
        names: the full names of the services to wait for.
        since_unix_ms: rollbacks that finished earlier are ignored.
        timeout_s: the time limit.
    """
    state, monitor = StackState(name), TaskMonitor()
    services: list[ServiceProgress] = []
    last_progress_s = time.monotonic()
    outcome = Outcome.TIMED_OUT
    pulls = PullTracker(connection, state)
    poller = asyncio.create_task(pulls.run())
    try:
        async with aclosing(follow(connection, state, filters, last_progress_s + timeout_s, tick_s=TICK_S)) as changes:
            async for _ in changes:
                services, now_s = _services(state, names, since_unix_ms, monitor), time.monotonic()
                yield Progress(services, pulls.slowest(services))
                found = outcome_of(services) if len(services) == len(names) else None
                if not is_stuck(services):
                    last_progress_s = now_s
                elif now_s - last_progress_s >= SETTLE_S:
                    found = Outcome.UNPLACEABLE
                if found is None or (current := await read_current(connection, name, filters)) is None:
                    continue
                confirmed = _services(current, names, since_unix_ms, monitor)
                if len(confirmed) != len(services):
                    continue
                if outcome_of(confirmed) == outcome_of(services) and is_stuck(confirmed) == is_stuck(services):
                    outcome = found
                    break
    finally:
        poller.cancel()
        await asyncio.gather(poller, return_exceptions=True)
    yield Progress(services, pulls.slowest(services), outcome)


async def require_converged(updates: AsyncGenerator[Progress], subject: str, command: str) -> Progress:
    """Returns the last progress. Raises `NotConvergedError`, which recommends `command`, unless it has converged."""
    async with aclosing(updates):
        (last,) = [progress async for progress in updates if progress.outcome]
    if last.outcome and last.outcome is not Outcome.CONVERGED:
        raise NotConvergedError(
            f"{subject} did not converge ({last.outcome.value})", f"`{command}` shows every task", last
        )
    return last


def _services(
    state: StackState, names: frozenset[str], since_unix_ms: int, monitor: TaskMonitor
) -> list[ServiceProgress]:
    """Returns the progress of the named services, ignoring rollbacks that finished before ``since_unix_ms``."""
    services = []
    for service in state.services.values():
        if service.spec.annotations.name not in names:
            continue
        status = service.update_status
        is_over = status.state == UPDATE_STATE_ROLLBACK_COMPLETED
        if is_over and 0 < status.completed_at_unix_ms < since_unix_ms:
            service = copy.deepcopy(service)  # noqa: PLW2901
            service.update_status.state = UPDATE_STATE_COMPLETED
        services.append(service)
    tasks = {identifier: list(own.values()) for identifier, own in state.tasks.items()}
    return monitor.evaluate(services, tasks, now_s=time.monotonic(), now_unix_s=time.time())

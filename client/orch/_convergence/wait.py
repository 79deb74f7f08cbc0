"""Waits until services have converged or clearly will not, and reports their progress meanwhile."""

from __future__ import annotations

import asyncio
import enum
import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from orch._connection.connection import Connection
from orch._convergence.evaluation import one_or_count
from orch._convergence.goals import Goal
from orch._convergence.progress import STALLED, ServiceConvergence, ServiceProgress
from orch._convergence.pulls import PullTracker, TaskTransfer
from orch._convergence.watch import StackState, follow, read_current
from orch_model.services.task_counts import is_stopping
from orch_model.templates.placeholders import slot_name
from orch_proto import defaults
from orch_proto.control_pb2 import Filter
from orch_rpc.errors import OrchError

WAIT_TIMEOUT_S: Final = defaults.DEPLOY_TIMEOUT_MS / 1000
# How often to re-evaluate without a change. The monitoring period of a drain ends without an event from the manager.
TICK_S: Final = 0.1
# How long a wait stays stuck before it ends. This gives a node time to return, or a stopping task time to free its
# resources.
SETTLE_S: Final = 3.0
_REPORTED_SERVICES: Final = 10
_SUCCESSFUL: Final = {ServiceConvergence.CONVERGED, ServiceConvergence.AWAITS_PROMOTION}
#: The states in which waiting longer changes nothing.
_FINAL: Final = {*_SUCCESSFUL, *STALLED}
#: The states that may resolve without intervention at any moment. The wait gives them `SETTLE_S` to do so.
_STUCK: Final = {ServiceConvergence.UNPLACED, ServiceConvergence.UNREACHABLE}


class Outcome(enum.Enum):
    """The result with which a wait for services has ended."""

    #: All services run as desired, and all jobs have completed. An update may be waiting for its canaries to be
    #: promoted.
    CONVERGED = "converged"
    #: Tasks keep crashing, or have failed and will not be restarted.
    FAILED = "failed"
    #: An update was rolled back or paused.
    ROLLED_BACK = "rolled back or paused"
    #: No node can run some tasks. They start as soon as they fit.
    UNPLACEABLE = "cannot be placed"
    #: A node is down, so it is not known whether its tasks run or have stopped.
    UNREACHABLE = "a node is unreachable"
    #: The timeout has expired. The cluster keeps trying.
    TIMED_OUT = "timed out"


@dataclass(frozen=True, slots=True)
class Progress:
    """One progress report of a wait: the current state of every service that is being waited for."""

    #: The services, ordered by name.
    services: Sequence[ServiceProgress]
    #: The largest image download that each service is waiting for, by service name.
    transfers: Mapping[str, TaskTransfer] = field(default_factory=dict)
    #: How the wait ended. It is set in the last report of a wait, and None in earlier reports.
    outcome: Outcome | None = None
    #: The names of the tasks that were told to stop but may still be running, by the name of their unreachable node.
    unconfirmed: Mapping[str, Sequence[str]] = field(default_factory=dict)
    #: What the user should know about the change, such as that a ``start-first`` update had to stop an old task first.
    #: Only the last report has these.
    warnings: Sequence[str] = ()

    @property
    def unconverged(self) -> list[ServiceProgress]:
        """The first ten services that have not converged."""
        return [each for each in self.services if each.status not in _SUCCESSFUL][:_REPORTED_SERVICES]

    @property
    def awaiting_promotion(self) -> list[str]:
        """The names of the services whose canaries run, and wait for `Services.promote` or `Services.rollback`."""
        waiting = (each for each in self.services if each.status is ServiceConvergence.AWAITS_PROMOTION)
        return [each.name for each in waiting if each.canaries is not None]

    @property
    def reasons(self) -> str:
        """A message for the user that explains each `unconverged` service and each node in `unconfirmed`."""
        reasons = [f"{each.name}: {each.reason or each.status.value}" for each in self.unconverged]
        return "; ".join(reasons + self.unconfirmed_reasons)

    @property
    def unconfirmed_reasons(self) -> list[str]:
        """A message for each node in `unconfirmed`, saying that it is down and its tasks may still be running."""
        return [
            f"node {node} is down, so {one_or_count(names)} may still be running there"
            for node, names in self.unconfirmed.items()
        ]


class NotConvergedError(OrchError):
    """Raised when a wait ends with an outcome other than `Outcome.CONVERGED`."""

    def __init__(self, what: str, advice: str, progress: Progress) -> None:
        super().__init__(what, progress.reasons, advice)
        #: The last state of the services, with the outcome.
        self.progress = progress


def outcome_of(services: Sequence[ServiceProgress]) -> Outcome | None:
    """Returns the outcome of a wait if all services have reached a final state, or None to keep waiting.

    The result is also None while tasks cannot be placed or reached. `is_stuck` detects that case.
    """
    statuses = {service.status for service in services}
    if statuses <= _SUCCESSFUL:
        return Outcome.CONVERGED
    if statuses & _STUCK or not statuses <= _FINAL:
        return None
    return Outcome.FAILED if ServiceConvergence.FAILED in statuses else Outcome.ROLLED_BACK


def is_stuck(services: Sequence[ServiceProgress]) -> bool:
    """Returns whether some tasks cannot be placed or reached, and no other service is making progress."""
    statuses = {service.status for service in services}
    return bool(statuses & _STUCK) and statuses <= _FINAL


class _UnconfirmedStop(NamedTuple):
    node_name: str
    task_name: str
    fails_the_wait: bool


class _UnconfirmedStops:
    """Tracks the tasks that were told to stop but cannot confirm it, because their nodes are down.

    They are remembered here because the manager soon deletes removed tasks.
    """

    def __init__(self, goal: Goal) -> None:
        self._goal = goal
        #: The unconfirmed stops, by task ID.
        self._tasks: dict[str, _UnconfirmedStop] = {}

    def observe(self, state: StackState) -> None:
        if not state.down and not self._tasks:
            return
        for task in (task for own in state.tasks.values() for task in own.values()):
            node = state.down.get(task.node_id)
            told_ms = task.meta.updated_at_unix_ms
            if node is None or not is_stopping(task) or not self._goal.concerns(task):
                self._tasks.pop(task.id, None)
                continue
            down_ms = node.status.since_unix_ms
            must_stop = self._goal.must_stop(task)
            is_news = max(told_ms, down_ms) >= self._goal.since_unix_ms
            # If the cluster had already written the task off when it was told to stop, that deserves a warning, but
            # must not fail later commands.
            was_given_up = told_ms >= down_ms + task.spec.disconnect_grace_ms
            if must_stop or is_news:
                fails = must_stop and not was_given_up
                self._tasks[task.id] = _UnconfirmedStop(node.description.hostname or node.id, slot_name(task), fails)

    @property
    def fail_the_wait(self) -> bool:
        return any(stop.fails_the_wait for stop in self._tasks.values())

    @property
    def by_node(self) -> dict[str, list[str]]:
        found: dict[str, list[str]] = {}
        for stop in sorted(self._tasks.values()):
            found.setdefault(stop.node_name, []).append(stop.task_name)
        return found


async def follow_progress(
    connection: Connection, name: str, filters: Sequence[Filter], goal: Goal, *, timeout_s: float
) -> AsyncGenerator[Progress]:
    """Yields the progress of services until they converge, fail or time out. The last value has the outcome.

    Args:
        connection: the connection to the cluster.
        name: the name of the stack, services or nodes, for messages.
        filters: select the objects to watch.
        goal: the condition to wait for.
        timeout_s: the timeout of the wait.
    """
    state = StackState(name)
    stops = _UnconfirmedStops(goal)
    services: list[ServiceProgress] = []
    last_progress_s = time.monotonic()
    outcome = Outcome.TIMED_OUT
    pulls = PullTracker(connection, state)
    poller = asyncio.create_task(pulls.run())

    def evaluate(seen: StackState) -> list[ServiceProgress]:
        stops.observe(seen)
        return goal.evaluate(seen, round(time.time() * 1000))

    try:
        async with aclosing(follow(connection, state, filters, last_progress_s + timeout_s, tick_s=TICK_S)) as changes:
            async for _ in changes:
                services = evaluate(state)
                now_s = time.monotonic()
                yield Progress(services, pulls.slowest(services))
                found = outcome_of(services)
                if not is_stuck(services):
                    last_progress_s = now_s
                elif now_s - last_progress_s >= SETTLE_S:
                    is_unplaced = any(each.status is ServiceConvergence.UNPLACED for each in services)
                    found = Outcome.UNPLACEABLE if is_unplaced else Outcome.UNREACHABLE
                if found is None:
                    continue
                # The watch may be connected to a frozen manager, so confirm the outcome with a fresh read.
                current = await read_current(connection, name, filters)
                if current is None:
                    continue
                confirmed = evaluate(current)
                if outcome_of(confirmed) == outcome_of(services) and is_stuck(confirmed) == is_stuck(services):
                    outcome = Outcome.UNREACHABLE if found is Outcome.CONVERGED and stops.fail_the_wait else found
                    break
    finally:
        poller.cancel()
        await asyncio.gather(poller, return_exceptions=True)
    yield Progress(services, pulls.slowest(services), outcome, stops.by_node, goal.warnings(state))


async def last_progress(updates: AsyncGenerator[Progress]) -> Progress:
    """Consumes the progress reports of a wait, and returns the final report, which has the outcome."""
    async with aclosing(updates):
        (last,) = [progress async for progress in updates if progress.outcome]
    return last


async def require_converged(updates: AsyncGenerator[Progress], subject: str, command: str) -> Progress:
    """Consumes the progress reports of a wait, and returns the final report if the services have converged.

    Raises:
        NotConvergedError: the wait had another outcome. The message names `subject`, and suggests running `command`.
    """
    last = await last_progress(updates)
    if last.outcome and last.outcome is not Outcome.CONVERGED:
        raise NotConvergedError(
            f"{subject} did not converge ({last.outcome.value})", f"`{command}` shows every task", last
        )
    return last

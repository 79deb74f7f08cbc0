"""Waits until services have converged or clearly will not, and reports their progress meanwhile.

A manager computes the status of the services and decides the outcome. The client only adds the timeout.
"""

import asyncio
import enum
import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final

from orch._connection.connection import Connection, closing_call
from orch._connection.notices import Notice
from orch._connection.reconnect import Outage
from orch._convergence.progress import ServiceConvergence, ServiceProgress, progress_of
from orch._convergence.pulls import PullTracker, TaskTransfer
from orch_model.enums import enum_word
from orch_proto import defaults
from orch_proto.control_pb2 import ServiceStatusReport, ServiceStatusRequest
from orch_rpc.errors import Cancelled, OrchError, OutcomeUnknown, ResourceExhausted, Unavailable, rpc_errors
from orch_support.cancellation import CancellationGuard
from orch_support.text import one_or_count
from orch_support.waiting import wait_for_event

WAIT_TIMEOUT_S: Final = defaults.DEPLOY_TIMEOUT_MS / 1000
#: How often to repeat the latest progress while nothing changes, so that a display can advance its clock.
TICK_S: Final = 0.1
_REPORTED_SERVICES: Final = 10
_SUCCESSFUL: Final = {ServiceConvergence.CONVERGED, ServiceConvergence.AWAITS_PROMOTION}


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
            f"node {node} is down, so {one_or_count(names, 'task')} may still be running there"
            for node, names in self.unconfirmed.items()
        ]


class NotConvergedError(OrchError):
    """Raised when a wait ends with an outcome other than `Outcome.CONVERGED`."""

    def __init__(self, what: str, advice: str, progress: Progress) -> None:
        super().__init__(what, progress.reasons, advice)
        #: The last state of the services, with the outcome.
        self.progress = progress


class _ReportStream:
    """Receives a manager's reports on one wait, and reconnects if the manager fails."""

    def __init__(self, connection: Connection, request: ServiceStatusRequest, action: str) -> None:
        self._connection = connection
        self._request = request
        self._action = action
        #: The latest report, or None before the first.
        self.latest: ServiceStatusReport | None = None
        #: Set whenever a report arrives.
        self.changed = asyncio.Event()
        #: The current outage while the stream is reconnecting, and otherwise None.
        self.outage: Outage | None = None

    async def run(self) -> None:
        """Reads reports until one has an outcome."""
        while True:
            try:
                with CancellationGuard(), rpc_errors(self._action):
                    await self._read()
            except (Unavailable, OutcomeUnknown, ResourceExhausted) as error:
                if self.outage is None:
                    self.outage = Outage(error)
                    self._connection.on_notice(self.outage.notice)
                await self.outage.pause()
            else:
                return

    async def _read(self) -> None:
        async with closing_call(self._connection.control.WatchServiceStatus(self._request)) as reports:
            async for report in reports:
                if self.outage is not None:
                    self.outage = None
                    self._connection.on_notice(Notice("reconnected"))
                self.latest = report
                self.changed.set()
                if report.outcome:
                    return
        raise Unavailable(f"cannot {self._action}", "the manager ended the stream")


async def follow_progress(
    connection: Connection, name: str, request: ServiceStatusRequest, *, timeout_s: float
) -> AsyncGenerator[Progress]:
    """Yields the progress of services until they converge, fail or time out. The last value has the outcome.

    Args:
        connection: the connection to the cluster. Its notice handler is told when contact is lost or restored.
        name: the name of the stack, services or nodes, for messages.
        request: the change to wait for.
        timeout_s: the timeout of the wait.

    Raises:
        Unavailable: contact with the managers was lost and not restored in time.
    """
    deadline_s = time.monotonic() + timeout_s
    stream = _ReportStream(connection, request, f"watch {name}")
    pulls = PullTracker(connection)
    reader = asyncio.create_task(stream.run())
    poller = asyncio.create_task(pulls.run())
    report = ServiceStatusReport()
    services: list[ServiceProgress] = []
    try:
        while not report.outcome and (remaining_s := deadline_s - time.monotonic()) > 0:
            await wait_for_event(stream.changed, min(remaining_s, TICK_S))
            stream.changed.clear()
            if reader.cancelled():  # gRPC cancels the read when the channel is closed.
                raise Cancelled(f"cannot watch {name}", "the client has been closed")
            if reader.done():
                reader.result()
            if stream.latest is None or stream.outage is not None:
                continue
            if stream.latest is not report:
                report = stream.latest
                services = list(map(progress_of, report.services))
                pulls.services = report.services
            yield Progress(services, pulls.slowest())
        if stream.outage is not None:
            raise stream.outage.failure()
    finally:
        reader.cancel()
        poller.cancel()
        await asyncio.gather(reader, poller, return_exceptions=True)
    outcome = Outcome.TIMED_OUT
    if report.outcome:
        outcome = Outcome[enum_word(ServiceStatusReport.Outcome, report.outcome).upper()]
    unconfirmed: dict[str, list[str]] = {}
    for stop in report.unconfirmed_stops:
        unconfirmed.setdefault(stop.node_name, []).append(stop.task_name)
    warnings = [text for service in report.services for text in service.warnings]
    yield Progress(services, pulls.slowest(), outcome, unconfirmed, warnings)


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

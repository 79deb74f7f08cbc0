"""The progress of one service during a wait, as it is reported to the user."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import Final

from orch_proto.types_pb2 import (  # `TaskState.NAME` is too slow for the loops over tasks
    Endpoint,
)


class ServiceConvergence(enum.Enum):
    """The state of one service during a deploy."""

    #: The desired tasks run and have stayed up, or a job has completed.
    CONVERGED = "converged"
    #: Tasks are starting, stopping or being monitored.
    WORKING = "working"
    #: It is waiting for a dependency.
    WAITING = "waiting"
    #: Its canaries run, or it depends on a service whose canaries do. A user must promote them or roll back.
    AWAITS_PROMOTION = "awaits promotion"
    #: A dependency cannot make progress.
    BLOCKED = "blocked"
    #: No node can run the missing tasks.
    UNPLACED = "unplaced"
    #: The missing tasks are on nodes that are down, and have not been replaced.
    UNREACHABLE = "unreachable"
    #: It is returning to its previous spec.
    ROLLING_BACK = "rolling back"
    #: Its update or rollback was paused after a failure.
    PAUSED = "paused"
    #: It runs with its previous spec again.
    ROLLED_BACK = "rolled back"
    #: The missing tasks keep crashing or will not be restarted, or the service has a reconcile error.
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class ServiceProgress:
    """The progress of one service."""

    #: The full service name.
    name: str
    #: The desired number of tasks.
    desired: int
    #: The number of running tasks on reachable nodes, including those of older revisions and those that are stopping.
    running: int
    #: The number of consecutive failures that preceded the current tasks.
    restarts: int
    #: The state of the service.
    status: ServiceConvergence
    #: Why the service has not converged; empty if there is nothing to report.
    reason: str = ""
    #: The ID of the failed task that the reason refers to, if any.
    failing_task: str = ""
    #: The published ports and virtual IP addresses.
    endpoint: Endpoint = field(default_factory=Endpoint, compare=False)
    #: The number of completed tasks in a job's current run; None for other services.
    completed: int | None = None
    #: Whether a task that may run only once was still running when the monitor period ended.
    unfinished: bool = False
    #: How many of the running tasks have an older spec and have not been told to stop.
    outdated: int = 0
    #: How many of the running tasks have been told to stop.
    stopping: int = 0
    #: The number of tasks that crashed during the wait.
    crashes: int = 0
    #: Describes the last of these crashes.
    last_crash: str = ""
    #: The ID of the task that crashed last.
    crashed_task: str = ""
    #: Whether the service is scaled to zero until its next request.
    is_idle: bool = False
    #: The number of running canaries, or None unless its update waits at them.
    canaries: int | None = None
    #: Whether it is a job with a schedule. Its runs are not counted or awaited.
    is_scheduled: bool = False
    #: Whether a rollback has restored it as completed, without running it again.
    is_skipped: bool = False
    #: Whether `Stacks.stop` has stopped it. Its changes have not been tried.
    is_stopped: bool = False

    @property
    def up_to_date(self) -> int:
        """The number of running tasks that have the current spec and stay."""
        return self.running - self.outdated - self.stopping

    @property
    def achieved(self) -> int:
        """The number of tasks that count towards `desired`: completed tasks for a job, otherwise `up_to_date`."""
        return self.up_to_date if self.completed is None else self.completed

    @property
    def state(self) -> str:
        """The state as shown to the user."""
        if self.status is not ServiceConvergence.CONVERGED:
            return str(self.status.value)
        if self.unfinished:
            return "still running"
        if self.is_scheduled or self.is_stopped:
            return self.reason
        if self.is_skipped:
            return "completed earlier"
        if self.is_idle:
            return "idle"
        return "completed" if self.completed else self.status.value


STALLED: Final = {
    ServiceConvergence.FAILED,
    ServiceConvergence.BLOCKED,
    ServiceConvergence.PAUSED,
    ServiceConvergence.ROLLED_BACK,
    ServiceConvergence.UNPLACED,
    ServiceConvergence.UNREACHABLE,
}


def without_tasks(name: str, status: ServiceConvergence, reason: str = "") -> ServiceProgress:
    """Returns the progress of a service whose tasks are not counted."""
    return ServiceProgress(name, desired=0, running=0, restarts=0, status=status, reason=reason)

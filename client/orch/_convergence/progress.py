"""Defines the progress of a single service, as it is reported to the user during a wait."""

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field

from orch_model.enums import enum_word
from orch_proto.control_pb2 import ServiceStatus
from orch_proto.objects_pb2 import RolloutPhase
from orch_proto.types_pb2 import Endpoint


class ServiceConvergence(enum.Enum):
    """The state of one service while the client waits for a deploy or another change."""

    #: The desired tasks are running and have stayed up, or a job has completed.
    CONVERGED = "converged"
    #: Tasks are starting, stopping or being monitored.
    WORKING = "working"
    #: The service is waiting for a dependency.
    WAITING = "waiting"
    #: The service's canaries are running, or those of a service that it depends on. A user must promote the canaries or
    #: roll back.
    AWAITS_PROMOTION = "awaits promotion"
    #: A dependency, or another member of the service's pod, cannot make progress.
    BLOCKED = "blocked"
    #: No node can run the missing tasks.
    UNPLACED = "unplaced"
    #: The missing tasks are on nodes that are down, and have not been replaced.
    UNREACHABLE = "unreachable"
    #: The service is being rolled back to its previous spec.
    ROLLING_BACK = "rolling back"
    #: The service's update or rollback was paused after a failure.
    PAUSED = "paused"
    #: The service has been rolled back, and runs its previous spec again.
    ROLLED_BACK = "rolled back"
    #: The missing tasks keep crashing or will not be restarted, or the service has a reconcile error.
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class ServiceProgress:
    """How far one service is from its desired state: its task counts, its status, and why it has not converged."""

    #: The full service name.
    name: str
    #: The desired number of tasks.
    desired: int
    #: The number of running tasks on reachable nodes, including those of older revisions and those that are stopping.
    running: int
    #: The number of consecutive failures that preceded the tasks that were created since the change began.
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
    #: Whether a one-shot task, which is expected to exit, was still running when the monitoring period ended.
    unfinished: bool = False
    #: How many of the running tasks have an older spec and have not been told to stop.
    outdated: int = 0
    #: How many of the running tasks have been told to stop.
    stopping: int = 0
    #: The number of tasks that crashed during the wait.
    crashes: int = 0
    #: A description of the most recent crash, or an empty string.
    last_crash: str = ""
    #: The ID of the task that crashed last.
    crashed_task: str = ""
    #: Whether the service is scaled to zero until its next request.
    is_idle: bool = False
    #: The number of running canaries, or None if the service's update is not at the canary stage.
    canaries: int | None = None
    #: Whether the service is a scheduled job, whose runs are neither counted nor waited for.
    is_scheduled: bool = False
    #: Whether a rollback has restored this job or one-shot service as completed, without running it again.
    is_skipped: bool = False
    #: Whether the service was stopped with `Stacks.stop`, in which case no task has tested its changes.
    is_stopped: bool = False
    #: The error of `failing_task`, which `reason` may quote.
    error: str = ""
    #: The phase of the service's latest rollout, such as ``in_progress`` or ``succeeded``.
    phase: str = ""
    #: How many replicas of the latest revision are ``pending``, ``starting``, ``healthy``, ``restarting``,
    #: ``crash-looping``, ``failed``, ``completed`` or ``unreachable``. It is empty for a job, and during a drain.
    slots: Mapping[str, int] = field(default_factory=dict, hash=False)
    #: The name of `failing_task` without the stack's prefix, such as ``web.2``.
    failing_task_name: str = ""

    @property
    def up_to_date(self) -> int:
        """The number of running tasks that have the current spec and have not been told to stop."""
        return self.running - self.outdated - self.stopping

    @property
    def achieved(self) -> int:
        """The number of tasks that count towards `desired`: completed tasks for a job, otherwise `up_to_date`."""
        return self.up_to_date if self.completed is None else self.completed

    @property
    def state(self) -> str:
        """The service's status as text for the user, such as "working", "completed" or "idle"."""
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


def progress_of(status: ServiceStatus) -> ServiceProgress:
    """Converts the status that a manager has reported."""
    return ServiceProgress(
        name=status.name,
        desired=status.desired,
        running=status.running,
        restarts=status.restarts,
        status=ServiceConvergence[enum_word(ServiceStatus.State, status.state).upper()],
        reason=status.reason,
        failing_task=status.failing_task_id,
        endpoint=status.endpoint,
        completed=status.completed if status.HasField("completed") else None,
        unfinished=status.is_unfinished,
        outdated=status.outdated,
        stopping=status.stopping,
        crashes=status.crashes,
        last_crash=status.last_crash,
        crashed_task=status.crashed_task_id,
        is_idle=status.is_idle,
        canaries=status.canaries if status.HasField("canaries") else None,
        is_scheduled=status.is_scheduled,
        is_skipped=status.is_skipped,
        is_stopped=status.is_stopped,
        error=status.error,
        failing_task_name=status.failing_task_name,
        phase=enum_word(RolloutPhase, status.phase) if status.HasField("phase") else "",
        slots=dict(status.slots),
    )

"""Maintains a task's observed status and reports every change."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from functools import cached_property

from orch_agent.errors import TaskFailure
from orch_agent.runtime import ContainerExit, ContainerView
from orch_agent.task.health import HealthView
from orch_agent.task.record import TaskRecord
from orch_model.support import logs
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types

log = logs.get("task")
OOM_REMARK = "out of memory: a process of the container was killed"


def now_ms() -> int:
    """Returns the wall-clock time in Unix milliseconds."""
    return time.time_ns() // 1_000_000


def exit_failure(end: ContainerExit) -> TaskFailure | None:
    """Returns the failure for a container that exited on its own, or None if it succeeded.

    The exit code decides, as in Swarm. An OOM kill that the main process survived is not a failure.
    """
    if end.oom_killed and end.code in (None, 128 + signal.SIGKILL):
        return TaskFailure(
            "out of memory: the container reached its memory limit and was killed; raise "
            "deploy.resources.limits.memory or use less",
            types.FAILURE_REASON_OOM,
        )
    if end.code is None:
        return TaskFailure("the container exited with an unknown status", types.FAILURE_REASON_LOST)
    remark = f"; {OOM_REMARK}" if end.oom_killed else ""
    if end.code != 0:
        reason = types.FAILURE_REASON_SIGNAL if end.code > 128 else types.FAILURE_REASON_EXIT_CODE
        return TaskFailure(f"task: non-zero exit ({end.code}){remark}", reason)
    return None


class StatusTracker:
    """The observed status of one task.

    Args:
        task: the task as assigned.
        node_id: this node's ID.
        send: queues a status for the leader, given the task's ID.
        record: the task's saved record after an agent restart.
        found: the task's existing container after an agent restart.
    """

    def __init__(
        self,
        task: objects.Task,
        node_id: str,
        send: Callable[[str, types.TaskStatus], None],
        *,
        record: TaskRecord | None,
        found: ContainerView | None,
    ) -> None:
        self._task_id = task.id
        self._node_id = node_id
        self._send = send
        self._log = log.bind(task=task.id, service=task.service_name, slot=task.slot)
        self.status = types.TaskStatus(state=types.TASK_STATE_ASSIGNED)
        if record is not None and record.status is not None:
            self.status.CopyFrom(record.status)
        if found is not None:
            self.status.container.container_id = found.id
            self.status.container.pid = found.pid
            self.status.container.started_at_unix_ms = found.started_at_unix_ms
        self.paused = found is not None and found.paused
        self._oom_count = 0
        self._summary, self._summary_is_warning = "started", False
        self._unpublished = ""
        self.warnings = found.warnings if found is not None else ()

    def advance(self, state: types.TaskState.ValueType, message: str, notice: str = "") -> None:
        """Moves the task to a later state and reports it."""
        assert state > self.status.state, "the observed state only moves forward"
        self.status.state = state
        self.status.paused = False
        self.set_message(message, notice)
        self.status.timestamp_unix_ms = now_ms()
        self.status.applied_by = self._node_id
        # The leader's audit log records every transition. Here, only outcomes are logged at info level.
        tell = self._log.info if state >= types.TASK_STATE_RUNNING else self._log.debug
        name = types.TaskState.Name(state).removeprefix("TASK_STATE_").lower()
        tell("task.state", state=name, message=self.status.message, error=self.status.error)
        self.report()

    def report(self) -> None:
        """Sends a copy of the current status."""
        snapshot = types.TaskStatus()
        snapshot.CopyFrom(self.status)
        self._send(self._task_id, snapshot)

    def set_message(self, summary: str, notice: str = "", *, is_warning: bool = False) -> None:
        """Sets the status message. Task lists show the notice, and the summary too if it is a warning."""
        self._summary, self._summary_is_warning = summary, is_warning
        self.status.message = f"{summary}; {notice}" if notice else summary
        self.status.notice = self.status.message if is_warning else notice

    def notice(self) -> str:
        """Returns the warnings about settings that this node could not apply."""
        return "; ".join(filter(None, (*self.warnings, self._unpublished)))

    def note_pause(self, *, paused: bool) -> None:
        """Records a pause or resume. A paused container skips health checks and is resumed before it is stopped."""
        self.paused = paused
        if self.status.state == types.TASK_STATE_RUNNING:
            self.status.paused = paused
            if paused:
                self.set_message("paused")
            else:
                self.set_message("resumed", self.notice())
            self.report()

    def note_oom(self) -> None:
        """Records an OOM kill in the container. If it hit the main process, an exit event follows."""
        self._oom_count += 1
        if self.status.state == types.TASK_STATE_RUNNING:
            times = "" if self._oom_count == 1 else f" ({self._oom_count} times)"
            self.set_message(f"{OOM_REMARK}{times}", is_warning=True)
            self._log.warning("task.out_of_memory", count=self._oom_count)
            self.report()

    def note_unpublished(self, why: str) -> None:
        """Records why a port of the service is not published. It appears in the status once the task is running."""
        if why == self._unpublished:
            return
        self._unpublished = why
        if self.status.state == types.TASK_STATE_RUNNING and not self.paused:
            self.set_message(self._summary, self.notice(), is_warning=self._summary_is_warning)
            self.report()

    def note_health(self, health: HealthView) -> None:
        """Records the result of a health check without reporting it."""
        self.status.health.CopyFrom(
            types.HealthStatus(
                state=health.state,
                failing_streak=health.failing_streak,
                last_output=health.last_output,
                last_probe_unix_ms=now_ms(),
            )
        )

    def note_exit(self, end: ContainerExit) -> None:
        """Records the container's exit status without reporting it."""
        if end.code is not None:
            self.status.container.exit_code = end.code
        self.status.container.oom_killed = end.oom_killed
        self.status.container.finished_at_unix_ms = end.finished_at_unix_ms or now_ms()

    def age_s(self) -> float:
        """Returns the container's uptime."""
        return time.monotonic() - self._started_at_s

    @cached_property
    def _started_at_s(self) -> float:
        """The container's start on the monotonic clock. Converted once, so that later clock steps have no effect."""
        return time.monotonic() - max(now_ms() - self.status.container.started_at_unix_ms, 0) / 1000

"""Maintains a task's observed status and reports every change."""

import copy
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property

from orch_agent.errors import TaskFailure
from orch_agent.runtime import ContainerExit, ContainerView
from orch_agent.task.health import HealthView
from orch_agent.task.record import TaskRecord
from orch_model.enums import enum_word
from orch_model.events import SIGNAL_EXIT_CODES
from orch_model.services.restart import error_without_output
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_support import loggers
from orch_support.clock import now_unix_ms

log = loggers.get("task")
OOM_NOTICE = "out of memory: a process of the container was killed"


def exit_failure(exit_status: ContainerExit) -> TaskFailure | None:
    """Returns the task failure for a container that exited without being told to, or None if it succeeded.

    The exit code decides, as in Swarm. An OOM kill that the main process survived is not a failure.
    """
    if exit_status.oom_killed and exit_status.code in (None, 128 + signal.SIGKILL):
        return TaskFailure(
            "out of memory: the container reached its memory limit or its quota and was killed; raise "
            "deploy.resources.limits.memory or use less",
            types.FAILURE_REASON_OOM,
        )
    if exit_status.code is None:
        return TaskFailure("the container exited with an unknown status", types.FAILURE_REASON_LOST)
    remark = f"; {OOM_NOTICE}" if exit_status.oom_killed else ""
    if exit_status.code != 0:
        is_signal = exit_status.code in SIGNAL_EXIT_CODES
        reason = types.FAILURE_REASON_SIGNAL if is_signal else types.FAILURE_REASON_EXIT_CODE
        return TaskFailure(f"task: non-zero exit ({exit_status.code}){remark}", reason)
    return None


class StatusTracker:
    """Keeps the observed status of one task up to date, and reports it to the leader.

    Args:
        task: the task as the leader assigned it.
        send: queues a status for the leader, given the task's ID.
        record: the task's saved record after an agent restart.
        existing: the task's existing container after an agent restart.
    """

    def __init__(
        self,
        task: objects.Task,
        send: Callable[[str, types.TaskStatus], None],
        *,
        record: TaskRecord | None,
        existing: ContainerView | None,
    ) -> None:
        self._task_id = task.id
        self._send = send
        self._log = log.bind(task=task.id, service=task.service_name, slot=task.slot)
        #: The current status. It is replaced by a copy after each change, because a protobuf message never frees the
        #: memory of overwritten values.
        self.status = types.TaskStatus(state=types.TASK_STATE_ASSIGNED, image_id=task.status.image_id)
        if record is not None and record.status is not None:
            self.status.CopyFrom(record.status)
        if existing is not None:
            self.status.container.container_id = existing.id
            self.status.container.pid = existing.pid
            self.status.container.started_at_unix_ms = existing.started_at_unix_ms
        self.paused = existing is not None and existing.paused
        self.status.paused = self.paused and self.status.state == types.TASK_STATE_RUNNING
        #: The number of snapshots or expired leases that count as freezing the container now, the time at which that
        #: number last changed, and the total frozen time before then.
        self._freezes = 0
        self._frozen_since_s = 0.0
        self._earlier_frozen_s = 0.0
        self._oom_count = 0
        self._summary = "started"
        self._summary_is_warning = False
        self._port_problem = ""
        self._fence_notice = ""
        self.warnings = existing.warnings if existing is not None else ()

    def advance(self, state: types.TaskState.ValueType, message: str, notice: str = "") -> None:
        """Moves the task to a later observed state, sets its status message, and reports the status to the leader."""
        assert state > self.status.state, "the observed state only moves forward"
        self.status.state = state
        self.status.paused = False
        self.set_message(message, notice)
        self.status.timestamp_unix_ms = now_unix_ms()
        # The leader's log records every transition. Here, only outcomes are logged at info level.
        write_log = self._log.info if state >= types.TASK_STATE_RUNNING else self._log.debug
        name = enum_word(types.TaskState, state)
        write_log("task.state", state=name, message=self.status.message, error=error_without_output(self.status))
        self.report()

    def report(self) -> None:
        """Queues a copy of the task's current status for the leader."""
        self.status = copy.deepcopy(self.status)
        self._send(self._task_id, copy.deepcopy(self.status))

    def set_message(self, summary: str, notice: str = "", *, is_warning: bool = False) -> None:
        """Sets the task's status message to a summary and an optional notice, without reporting it.

        Task lists show only the notice, unless `is_warning` is set, in which case they show the summary too.
        """
        self._summary = summary
        self._summary_is_warning = is_warning
        self.status.message = f"{summary}; {notice}" if notice else summary
        self.status.notice = self.status.message if is_warning else notice

    def notice(self) -> str:
        """Returns the task's current warnings as one line, or "" if there are none.

        They are about an expired volume lease, a missing user namespace, other settings that this node could not apply,
        and ports that are not published.
        """
        userns = f"no user namespace: {self.status.userns_problem}" if self.status.userns_problem else ""
        return "; ".join(filter(None, (self._fence_notice, userns, *self.warnings, self._port_problem)))

    def record_start(self, started: ContainerView) -> None:
        """Stores the PID and start time of the task's newly started container in the status, without reporting it."""
        self.warnings = started.warnings
        started_ms = started.started_at_unix_ms or now_unix_ms()
        self.status.container.CopyFrom(
            types.ContainerStatus(container_id=self._task_id, pid=started.pid, started_at_unix_ms=started_ms)
        )

    def record_userns_problem(self, reason: str) -> None:
        """Records why the task starts without the user namespace that is its team's default, without reporting it."""
        # The reason may end with a path of any length.
        self.status.userns_problem = reason[: defaults.STATUS_TEXT_LENGTH]
        self._log.warning("task.no_user_namespace", why=self.status.userns_problem)

    def record_pause(self, *, paused: bool) -> None:
        """Records that the container was paused or resumed, and reports that if the task is running.

        A paused container skips health checks, and is resumed before it is stopped.
        """
        self.paused = paused
        if self.status.state == types.TASK_STATE_RUNNING:
            self.status.paused = paused
            if paused:
                self.set_message("paused")
            else:
                self.set_message("resumed", self.notice())
            self.report()

    def record_oom(self) -> None:
        """Counts an OOM kill in the container, and reports a warning if the task is running.

        If the kill hit the main process, an exit event follows.
        """
        self._oom_count += 1
        if self.status.state == types.TASK_STATE_RUNNING:
            self.status.oom_kills = self._oom_count
            times = "" if self._oom_count == 1 else f" ({self._oom_count} times)"
            self.set_message(f"{OOM_NOTICE}{times}", is_warning=True)
            self._log.warning("task.out_of_memory", count=self._oom_count)
            self.report()

    def record_port_problem(self, reason: str) -> None:
        """Records why one of the service's ports is not published on this node, or "" to clear the problem.

        The reason appears in the task's status once the task is running.
        """
        if reason == self._port_problem:
            return
        self._port_problem = reason
        if self.status.state == types.TASK_STATE_RUNNING and not self.paused:
            self.set_message(self._summary, self.notice(), is_warning=self._summary_is_warning)
            self.report()

    def record_fence(self, volume: str) -> None:
        """Records that the task's traffic is blocked because the lease of `volume` has expired. "" clears that.

        The status shows a notice meanwhile. Health checks that fail during that time do not count, as during a freeze
        for a snapshot.
        """
        notice = f"fenced: the lease of volume {volume} has expired, and only a leader can renew it" if volume else ""
        if notice == self._fence_notice:
            return
        self._count_freezes(bool(notice) - bool(self._fence_notice))
        self._fence_notice = notice
        if self.status.state in (types.TASK_STATE_STARTING, types.TASK_STATE_RUNNING) and not self.paused:
            self.set_message(self._summary, self.notice(), is_warning=self._summary_is_warning)
            self.report()

    def record_health(self, health: HealthView) -> None:
        """Records the result of a health check without reporting it."""
        self.status.health.CopyFrom(
            types.HealthStatus(
                state=health.state,
                failing_streak=health.failing_streak,
                last_output=health.last_output,
                last_probe_unix_ms=now_unix_ms(),
            )
        )
        self.status = copy.deepcopy(self.status)

    def record_exit(self, exit_status: ContainerExit) -> None:
        """Records the container's exit status without reporting it."""
        if exit_status.code is not None:
            self.status.container.exit_code = exit_status.code
        self.status.container.oom_killed = exit_status.oom_killed
        self.status.container.finished_at_unix_ms = exit_status.finished_at_unix_ms or now_unix_ms()

    def record_loss(self, known: types.ContainerStatus) -> None:
        """Records the finish time of a container that the node has lost, without reporting it.

        `known` is the container's status as the leader has it. It is used after a reboot, when only the leader knows
        that the container had started.
        """
        if known.container_id and not self.status.container.container_id:
            self.status.container.CopyFrom(known)
        if self.status.container.container_id:
            self.status.container.finished_at_unix_ms = now_unix_ms()

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Counts the duration of the block as time during which the container is frozen for a snapshot.

        Health checks disregard that time. The leader is not told.
        """
        self._count_freezes(1)
        try:
            yield
        finally:
            self._count_freezes(-1)

    def _count_freezes(self, change: int) -> None:
        self._earlier_frozen_s = self.frozen_s()
        self._frozen_since_s = time.monotonic()
        self._freezes += change

    def frozen_s(self) -> float:
        """Returns the total seconds for which the container has been frozen for snapshots, or fenced, so far."""
        current_s = time.monotonic() - self._frozen_since_s if self._freezes else 0.0
        return self._earlier_frozen_s + current_s

    def age_s(self) -> float:
        """Returns the container's uptime."""
        return time.monotonic() - self._started_at_s

    @cached_property
    def _started_at_s(self) -> float:
        """The container's start time on the monotonic clock. It is computed once, so clock jumps do not affect it."""
        return time.monotonic() - max(now_unix_ms() - self.status.container.started_at_unix_ms, 0) / 1000

"""Combines the task counts of a service with the leader's rollout status into progress for the user. It does no I/O."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from orch._convergence.evaluation import NONE_DOWN, evaluate_services, short_name
from orch._convergence.pods import apply_pods
from orch._convergence.progress import ServiceConvergence, ServiceProgress
from orch_model.services.modes import is_job, is_scheduled, is_standalone, is_stopped
from orch_model.services.releases import request_failure
from orch_model.services.restart import was_lost
from orch_model.services.rollout_status import (
    MAY_COMPLETE,
    RolloutInputs,
    RolloutStatus,
    evaluate_rollout,
    may_be_one_shot,
    monitor_period_ms,
    start_evaluation,
)
from orch_model.services.rollouts import UNDECIDED, RolloutEvent, transition, was_rolled_back
from orch_model.services.slot_health import last_exit
from orch_model.services.task_counts import is_stopping
from orch_model.services.vacancies import is_current
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Node, Service, Task

_WORKED: Final = (objects.ROLLOUT_PHASE_SUCCEEDED, objects.ROLLOUT_PHASE_MONITORING)
#: The states that are derived from counting tasks, and that the rollout status may therefore override. The other states
#: already reflect what the leader has stored.
_COUNTED: Final = (
    ServiceConvergence.CONVERGED,
    ServiceConvergence.WORKING,
    ServiceConvergence.FAILED,
    ServiceConvergence.UNPLACED,
)


@dataclass(slots=True)
class _LeaderClock:
    """Estimates the offset between the leader's clock and this machine's, from the timestamps of task changes."""

    #: When the wait began, on this machine's clock.
    started_ms: int
    #: The time of the last task change before the wait began, on the leader's clock.
    known_ms: int
    #: How far the leader's clock is ahead of this machine's.
    offset_ms: int = 0
    _is_measured: bool = False

    def observe(self, now_ms: int, latest_ms: int) -> None:
        """Updates the clock offset, given the local time and the leader's timestamp of the latest task change.

        Any timestamp in the future shows that the leader's clock is ahead. Only a change that happens during the wait
        can show that it is behind.
        """
        offset_ms = latest_ms - now_ms
        if latest_ms > self.known_ms and not self._is_measured:
            self._is_measured = True
            if offset_ms < -defaults.CLOCK_TOLERANCE_MS:
                self.offset_ms = offset_ms
        self.offset_ms = max(self.offset_ms, offset_ms)


class RolloutStatusReader:
    """Computes the progress of services during one wait, from their tasks and the leader's rollout status.

    It also remembers the tasks that crash during the wait, so that they can be reported.

    Args:
        since_unix_ms: when the awaited change began. Earlier crashes are not reported.
    """

    def __init__(self, since_unix_ms: int = 0) -> None:
        self._since_unix_ms = since_unix_ms
        #: The tasks that have crashed during this wait, by service ID and task ID, oldest first.
        self._crashed: dict[str, dict[str, Task]] = {}
        self._clock: _LeaderClock | None = None

    def evaluate(
        self,
        services: Sequence[Service],
        tasks: Mapping[str, Sequence[Task]],
        down: Mapping[str, Node] = NONE_DOWN,
        *,
        now_ms: int,
    ) -> list[ServiceProgress]:
        """Returns the progress of each service, ordered by name.

        Args:
            services: the services to wait for.
            tasks: all tasks of these services, by service ID.
            down: the nodes that are down, by ID.
            now_ms: the Unix time on this machine.
        """
        found = evaluate_services(services, tasks, down)
        latest_ms = max((_changed_ms(task) for own in tasks.values() for task in own), default=0)
        if self._clock is None:
            self._clock = _LeaderClock(now_ms, latest_ms)
        clock = self._clock
        clock.observe(now_ms, latest_ms)
        # The change's start time may come from a clock that is ahead of the leader's, so move it back.
        if clock.offset_ms < 0:
            self._since_unix_ms = min(self._since_unix_ms, clock.started_ms + clock.offset_ms)
        for service in services:
            if service.pending_delete or service.reconcile_error or is_scheduled(service) or is_stopped(service):
                continue
            inputs = RolloutInputs(service, tasks.get(service.id, ()), down.__contains__, now_ms + clock.offset_ms)
            progress = self._with_crashes(found[service.spec.annotations.name], inputs)
            if progress.status in _COUNTED and not was_rolled_back(service):
                progress = _with_rollout_status(progress, self._rollout_status(inputs), inputs)
                progress = replace(progress, unfinished=self._is_unfinished(inputs))
            found[progress.name] = progress
        return apply_pods(services, found)

    def _rollout_status(self, inputs: RolloutInputs) -> RolloutStatus:
        service = inputs.service
        # The leader does not evaluate rollouts for standalone containers.
        if service.rollout.phase not in _WORKED and not is_standalone(service):
            return RolloutStatus(
                service.rollout.phase, service.rollout.evaluation.cause, service.rollout.evaluation.task_id
            )
        # The leader has finished evaluating the rollout, but a drain or a later wait needs to know whether the service
        # works now. Apply the leader's rules to a copy of the service to find out.
        service = copy.deepcopy(service)
        if service.rollout.evaluation.since_unix_ms < self._since_unix_ms:
            start_evaluation(service, self._since_unix_ms)
        transition(service, RolloutEvent.RESTARTED)
        status = evaluate_rollout(replace(inputs, service=service))
        # Ignore the progress deadline, which applies only to real rollouts. A drain may take longer than that to stop
        # the old task.
        return RolloutStatus(objects.ROLLOUT_PHASE_IN_PROGRESS) if status.cause == objects.CAUSE_OVERDUE else status

    def _with_crashes(self, progress: ServiceProgress, inputs: RolloutInputs) -> ServiceProgress:
        """Records the service's new crashes, and returns `progress` with their count and the most recent crash.

        Crashes are remembered here because the task history may drop them before the wait ends.
        """
        crashed = self._crashed.setdefault(inputs.service.id, {})
        for task in sorted(filter(_has_crashed, inputs.tasks), key=lambda task: task.status.timestamp_unix_ms):
            if task.status.timestamp_unix_ms >= self._since_unix_ms and is_current(task, inputs.service):
                crashed[task.id] = task
        if not crashed:
            return progress
        last = next(reversed(crashed.values()))
        what = f"failed: {last.status.error}" if last.status.state == types.TASK_STATE_FAILED else "exited with code 0"
        return replace(progress, crashes=len(crashed), last_crash=f"{short_name(last)} {what}", crashed_task=last.id)

    def _is_unfinished(self, inputs: RolloutInputs) -> bool:
        """Returns whether a one-shot task is still running after a monitoring period that ended during this wait."""
        period_ms = monitor_period_ms(inputs.service)
        return _is_one_shot(inputs) and any(
            self._since_unix_ms < task.running_since_unix_ms + period_ms <= inputs.now_ms
            for task in inputs.tasks
            if task.status.state == task.desired_state == types.TASK_STATE_RUNNING
            and task.status.health.state != types.HEALTH_STATE_HEALTHY
        )


def _changed_ms(task: Task) -> int:
    return max(task.meta.updated_at_unix_ms, task.running_since_unix_ms)


def _with_rollout_status(progress: ServiceProgress, status: RolloutStatus, inputs: RolloutInputs) -> ServiceProgress:
    if status.phase == objects.ROLLOUT_PHASE_FAILED:
        return _as_failure(progress, status, inputs)
    if status.phase in UNDECIDED:
        return _as_undecided(progress, inputs)
    # The missing tasks have finished their work, or the stack file tolerates their failure.
    is_complete = status.phase == objects.ROLLOUT_PHASE_SUCCEEDED and progress.achieved < progress.desired
    if is_complete and not any(is_stopping(task) and not inputs.is_down(task.node_id) for task in inputs.tasks):
        return replace(progress, status=ServiceConvergence.CONVERGED, reason="", failing_task="")
    return progress


def _as_undecided(progress: ServiceProgress, inputs: RolloutInputs) -> ServiceProgress:
    if progress.status is ServiceConvergence.UNPLACED:
        return progress
    reason = progress.reason
    has_all_tasks = progress.achieved == progress.desired and not reason
    is_all_up = has_all_tasks or progress.status is ServiceConvergence.CONVERGED
    if is_all_up and progress.running and not is_job(inputs.service):
        goal = "finish or stay up" if _is_one_shot(inputs) else "stay up"
        reason = f"checking that new tasks {goal} for {monitor_period_ms(inputs.service) / 1000:g} s"
    return replace(progress, status=ServiceConvergence.WORKING, reason=reason)


def _as_failure(progress: ServiceProgress, status: RolloutStatus, inputs: RolloutInputs) -> ServiceProgress:
    failed = replace(progress, status=ServiceConvergence.FAILED)
    if status.cause == objects.CAUSE_FAILING_REQUESTS:
        return replace(failed, reason=request_failure(inputs.service))
    if status.cause == objects.CAUSE_CRASH_LOOP:
        # In a long crash loop, the task that the status names may already have been dropped from the history.
        named = [task for task in inputs.tasks if task.id == status.task_id]
        crashed = last_exit(named or (task for task in inputs.tasks if is_current(task, inputs.service)))
        if crashed is None:
            return replace(failed, reason="its tasks keep crashing")
        return replace(failed, reason=_crash_reason(crashed), failing_task=crashed.id)
    if progress.status is ServiceConvergence.CONVERGED:
        # A service that has converged with tasks has recovered, and the leader is about to update its rollout status.
        has_no_node = status.cause == objects.CAUSE_UNPLACED and not progress.desired
        return failed if has_no_node else _as_undecided(progress, inputs)
    if status.cause == objects.CAUSE_OVERDUE and progress.status is ServiceConvergence.WORKING:
        return replace(failed, reason=f"the progress deadline has passed ({progress.reason or 'tasks are missing'})")
    return progress  # Keep waiting while the other slots are updated. The task counts show when that has finished.


def _crash_reason(task: Task) -> str:
    name = short_name(task)
    status = task.status
    if status.state == types.TASK_STATE_COMPLETE:
        return f"{name} keeps exiting with code 0 (to run it once, set restart_policy.condition to on-failure)"
    times = f" {task.restart_count + 1} times in a row" if task.restart_count else ""
    return f"{name} failed{times}: {status.error or status.message} (it will be restarted)"


def _has_crashed(task: Task) -> bool:
    """Returns whether a task has crashed: its process failed, or exited although it is meant to keep running."""
    if task.status.state != types.TASK_STATE_COMPLETE:
        return task.status.state == types.TASK_STATE_FAILED and not was_lost(task)
    policy = task.spec.restart
    may_end = task.HasField("job_iteration") or policy.condition in MAY_COMPLETE
    return not may_end and policy.delay_ms <= defaults.DEPLOY_RESTART_WAIT_MS


def _is_one_shot(inputs: RolloutInputs) -> bool:
    """Returns whether a service is probably a one-shot service, whose tasks are meant to exit.

    The restart condition ``on-failure`` is not enough to tell, because servers use it too. Such a service counts as
    one-shot only once a task has completed.
    """
    if not may_be_one_shot(inputs.service):
        return False
    never_restarts = inputs.service.spec.task.restart.condition == types.RESTART_CONDITION_NONE
    return never_restarts or any(task.status.state == types.TASK_STATE_COMPLETE for task in inputs.tasks)

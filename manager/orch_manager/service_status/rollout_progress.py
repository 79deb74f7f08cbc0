"""Combines the task counts of a service with the leader's evaluation of its rollout. It does no I/O."""

import copy
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from orch_manager.service_status.states import CONVERGED, FAILED, UNPLACED, WORKING, set_state, up_to_date
from orch_manager.service_status.task_progress import evaluate_service, short_name
from orch_model.services.modes import is_job, is_scheduled, is_standalone, is_stopped
from orch_model.services.readiness import is_overdue
from orch_model.services.releases import request_failure
from orch_model.services.rollout_status import (
    RolloutInputs,
    RolloutStatus,
    evaluate_rollout,
    may_be_one_shot,
    monitor_period_ms,
    slot_criteria,
    start_evaluation,
)
from orch_model.services.rollouts import UNDECIDED, RolloutEvent, transition, was_rolled_back
from orch_model.services.slot_health import count_slot_classes, exit_advice, has_crashed, last_exit
from orch_model.services.task_counts import is_stopping
from orch_model.services.vacancies import is_current
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ServiceStatus
from orch_proto.objects_pb2 import Node, Service, Task

_WORKED: Final = (objects.ROLLOUT_PHASE_SUCCEEDED, objects.ROLLOUT_PHASE_MONITORING)
#: The states that are derived from counting tasks, and that the rollout status may therefore override. The other states
#: already reflect what the leader has stored.
_COUNTED: Final = (CONVERGED, WORKING, FAILED, UNPLACED)


def evaluate_with_rollout(
    service: Service, tasks: Sequence[Task], down: Mapping[str, Node], *, since_ms: int, now_ms: int
) -> ServiceStatus:
    """Returns the result of `evaluate_service`, corrected by what the leader has found out about the rollout."""
    status = evaluate_service(service, tasks, down, since_ms)
    if service.reconcile_error or is_scheduled(service) or is_stopped(service):
        return status
    inputs = RolloutInputs(service, tasks, down.__contains__, now_ms)
    if not is_job(service):
        status.slots.update(count_slot_classes(tasks, service, slot_criteria(inputs)))
    if status.state in _COUNTED and not was_rolled_back(service):
        _apply_rollout(status, _rollout_status(inputs, since_ms), inputs)
        status.is_unfinished = _is_unfinished(inputs, since_ms)
    return status


def _rollout_status(inputs: RolloutInputs, since_ms: int) -> RolloutStatus:
    service = inputs.service
    # The leader does not evaluate rollouts for standalone containers.
    if service.rollout.phase not in _WORKED and not is_standalone(service):
        return RolloutStatus(
            service.rollout.phase, service.rollout.evaluation.cause, service.rollout.evaluation.task_id
        )
    # The leader has finished evaluating the rollout, but a later wait needs to know whether the service works now.
    # Evaluate a copy of the service again to find out.
    service = copy.deepcopy(service)
    if service.rollout.evaluation.since_unix_ms < since_ms:
        start_evaluation(service, since_ms)
    transition(service, RolloutEvent.RESTARTED)
    status = evaluate_rollout(replace(inputs, service=service))
    # Ignore the progress deadline, which applies only to real rollouts. A rebalance may take longer than that to stop
    # the old task.
    return RolloutStatus(objects.ROLLOUT_PHASE_IN_PROGRESS) if status.cause == objects.CAUSE_OVERDUE else status


def _is_unfinished(inputs: RolloutInputs, since_ms: int) -> bool:
    """Returns whether a one-shot task is still running after a monitoring period that ended during this wait."""
    period_ms = monitor_period_ms(inputs.service)
    return _is_one_shot(inputs) and any(
        since_ms < task.running_since_unix_ms + period_ms <= inputs.now_ms
        for task in inputs.tasks
        if task.status.state == task.desired_state == types.TASK_STATE_RUNNING
        and task.status.health.state != types.HEALTH_STATE_HEALTHY
    )


def _apply_rollout(status: ServiceStatus, rollout: RolloutStatus, inputs: RolloutInputs) -> None:
    """Corrects the state that the task counts suggest with the result of the rollout's evaluation."""
    if rollout.phase == objects.ROLLOUT_PHASE_FAILED:
        _apply_failure(status, rollout, inputs)
    elif rollout.phase in UNDECIDED:
        _keep_waiting(status, inputs)
    elif rollout.phase == objects.ROLLOUT_PHASE_SUCCEEDED and _achieved(status) < status.desired:
        # The missing tasks have finished their work, or the stack file tolerates their failure.
        is_stopping_tasks = any(is_stopping(task) and not inputs.is_down(task.node_id) for task in inputs.tasks)
        if not is_stopping_tasks:
            set_state(status, CONVERGED, "")


def _achieved(status: ServiceStatus) -> int:
    return status.completed if status.HasField("completed") else up_to_date(status)


def _keep_waiting(status: ServiceStatus, inputs: RolloutInputs) -> None:
    if status.state == UNPLACED:
        return
    has_all_tasks = _achieved(status) == status.desired and not status.reason
    is_all_up = has_all_tasks or status.state == CONVERGED
    if is_all_up and status.running and not is_job(inputs.service):
        goal = "finish or stay up" if _is_one_shot(inputs) else "stay up"
        status.reason = f"checking that new tasks {goal} for {monitor_period_ms(inputs.service) / 1000:g} s"
    status.state = WORKING


def _apply_failure(status: ServiceStatus, rollout: RolloutStatus, inputs: RolloutInputs) -> None:
    if rollout.cause == objects.CAUSE_FAILING_REQUESTS:
        set_state(status, FAILED, request_failure(inputs.service), status.failing_task_id)
    elif rollout.cause == objects.CAUSE_CRASH_LOOP:
        # In a long crash loop, the task that the rollout names may already have been dropped from the history.
        named = [task for task in inputs.tasks if task.id == rollout.task_id]
        crashed = last_exit(named or (task for task in inputs.tasks if is_current(task, inputs.service)))
        set_state(status, FAILED, *crash_loop_reason(crashed))
    elif status.state == CONVERGED:
        if rollout.cause == objects.CAUSE_UNPLACED and not status.desired:
            status.state = FAILED
        else:  # The service has recovered, and the leader is about to store that.
            _keep_waiting(status, inputs)
    elif rollout.cause == objects.CAUSE_OVERDUE and status.state == WORKING:
        status.state = FAILED
        if not any(task.id == status.failing_task_id and is_overdue(task) for task in inputs.tasks):
            status.reason = f"the progress deadline has passed ({status.reason or 'tasks are missing'})"
    # In any other case, keep waiting while the other slots are updated. The task counts show when that has finished.


def crash_loop_reason(task: Task | None) -> tuple[str, str]:
    """Returns a message about a crash loop and the ID of `task`, which ended last and may no longer be known."""
    if task is None:
        return "its tasks keep failing", ""
    name = short_name(task)
    status = task.status
    if status.state == types.TASK_STATE_COMPLETE:
        return f"{name} keeps exiting with code 0 soon after its start ({exit_advice(task)})", task.id
    times = f" {task.restart_count + 1} times in a row" if task.restart_count else ""
    return f"{name} failed{times}: {status.error or status.message} (it will be restarted)", task.id


class CrashLog:
    """Remembers the tasks that crash during one wait, because the task history may drop them before the wait ends.

    Args:
        since_ms: when the awaited change began. Earlier crashes are not reported.
    """

    def __init__(self, since_ms: int) -> None:
        self._since_ms = since_ms
        #: The crashed tasks, by service ID and task ID, oldest first.
        self._crashed: dict[str, dict[str, Task]] = {}

    def report(self, status: ServiceStatus, service: Service, tasks: Sequence[Task]) -> None:
        """Records the new crashes among `tasks`, and writes the service's total and last crash to `status`."""
        crashed = self._crashed.setdefault(service.id, {})
        started = (task for task in tasks if task.status.state != types.TASK_STATE_REJECTED)
        for task in sorted(filter(has_crashed, started), key=lambda task: task.status.timestamp_unix_ms):
            if task.status.timestamp_unix_ms >= self._since_ms and is_current(task, service):
                crashed[task.id] = task
        if not crashed:
            return
        last = next(reversed(crashed.values()))
        what = f"failed: {last.status.error}" if last.status.state == types.TASK_STATE_FAILED else "exited with code 0"
        status.crashes = len(crashed)
        status.last_crash = f"{short_name(last)} {what}"
        status.crashed_task_id = last.id


def _is_one_shot(inputs: RolloutInputs) -> bool:
    """Returns whether a service is probably a one-shot service, whose tasks are meant to exit.

    The restart condition ``on-failure`` is not enough to tell, because servers use it too. Such a service counts as
    one-shot only once a task has completed.
    """
    if not may_be_one_shot(inputs.service):
        return False
    never_restarts = inputs.service.spec.task.restart.condition == types.RESTART_CONDITION_NONE
    return never_restarts or any(task.status.state == types.TASK_STATE_COMPLETE for task in inputs.tasks)

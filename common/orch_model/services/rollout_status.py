"""Evaluates whether a change to a service has succeeded, has failed or is still in progress. No I/O.

A change starts an evaluation of its service. The change succeeds once every slot is *proven*: it has a task that has
*lasted* (is healthy, or has run for the monitor period), or that has finished its work.

A single crash does not fail a change, because many applications exit until their database is up, and rely on being
restarted. See docs/decisions/0096-rollout-evaluation.md.
"""

from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import Final

from orch_model.services.canary import awaits_promotion, has_canary
from orch_model.services.job_completions import SlotState, current_run
from orch_model.services.modes import (
    desired_tasks,
    is_global,
    is_job,
    is_scheduled,
    monitor_ms,
    progress_deadline_ms,
    routes_to_tasks,
)
from orch_model.services.readiness import overdue_failure_ms
from orch_model.services.releases import effective_config, fails_requests, has_new_revision
from orch_model.services.revisions import belongs_to, has_fallback, is_stable, is_waiting
from orch_model.services.rollouts import (
    TRANSITIONS,
    RolloutEvent,
    has_paused_update,
    has_running_update,
    is_rolling_forward,
    next_phase,
    transition,
    update_state,
)
from orch_model.services.slot_health import (
    WORKING_CLASSES,
    SlotClass,
    SlotCriteria,
    SlotHealth,
    classify_slot,
    last_exit,
    tasks_by_slot,
)
from orch_model.services.task_counts import should_run
from orch_model.services.vacancies import is_current, is_unplaced
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Cause, RolloutPhase, Service, Task

#: The restart conditions under which a task that exits with code 0 is done.
MAY_COMPLETE: Final = (types.RESTART_CONDITION_NONE, types.RESTART_CONDITION_ON_FAILURE)
_FAILURES: Final = (objects.CAUSE_CRASH_LOOP, objects.CAUSE_NOT_RESTARTED, objects.CAUSE_OVERDUE)
#: The causes by priority. A rollout status reports the first that applies to any slot, so a slot that only needs more
#: time (`CAUSE_NONE`) hides the last two.
_RANKS: Final = (
    *_FAILURES,
    objects.CAUSE_RESTARTING,
    objects.CAUSE_NONE,
    objects.CAUSE_UNPLACED,
    objects.CAUSE_NODE_DOWN,
)


@dataclass(frozen=True, slots=True)
class RolloutInputs:
    """The inputs from which a service's rollout status is computed."""

    service: Service
    #: The service's tasks, including finished tasks.
    tasks: Sequence[Task]
    #: Returns whether the node with an ID is down.
    is_down: Callable[[str], bool]
    now_ms: int
    #: The number of slots that are known to work, and that `tasks` leaves out.
    proven_slots: int = 0


@dataclass(frozen=True, slots=True)
class RolloutStatus:
    """The result of evaluating a change to a service: the rollout's phase, and the cause if it has not succeeded."""

    phase: RolloutPhase.ValueType
    cause: Cause.ValueType = objects.CAUSE_NONE
    #: The task that shows the cause, if it is still known.
    task_id: str = ""
    #: When to evaluate again, because time alone may then change the status. None if there is no such time.
    review_at_ms: int | None = None


@dataclass(frozen=True, slots=True)
class _Unproven:
    """A slot in which the new revision has not yet been shown to work, with the reason."""

    cause: Cause.ValueType
    task_id: str = ""
    #: When the slot's running task will have run for the monitor period, or 0.
    lasts_at_ms: int = 0
    #: When the slot's task will miss the progress deadline, or 0.
    due_at_ms: int = 0


def status_after(service: Service, event: RolloutEvent, cause: Cause.ValueType = objects.CAUSE_NONE) -> RolloutStatus:
    """Returns the status that a service's rollout has after an event."""
    return RolloutStatus(next_phase(service, event), cause)


def start_evaluation(service: Service, now_ms: int) -> None:
    """Resets a service's rollout status, so that the service is evaluated again. Earlier crashes do not count."""
    transition(service, RolloutEvent.RESTARTED)
    evaluation = objects.RolloutEvaluation(since_unix_ms=now_ms)
    if (
        service.rollout.evaluation.old_service_id
        and service.spec.endpoint.routes
        and not service.HasField("stable_revision")
    ):
        # This service takes over a route from an old service, which may be gone by now. Keep its request figures,
        # because there is no other baseline for error-rate analysis.
        evaluation.old_service_id = service.rollout.evaluation.old_service_id
        evaluation.baseline_requests = service.rollout.evaluation.baseline_requests
        evaluation.baseline_errors = service.rollout.evaluation.baseline_errors
        evaluation.baseline_unanswered = service.rollout.evaluation.baseline_unanswered
        evaluation.baseline_long_polls = service.rollout.evaluation.baseline_long_polls
    service.rollout.evaluation.CopyFrom(evaluation)


def start_evaluation_after_scaling(service: Service, now_ms: int) -> None:
    """Resets a service's rollout status after its replica count has changed, but keeps its request error counts.

    Scaling does not undo what error-rate analysis has found, so a revision that failed the analysis is not evaluated
    again.
    """
    if fails_requests(service):
        return
    figures = deepcopy(service.rollout.evaluation.figures)
    start_evaluation(service, now_ms)
    if figures.requests:
        service.rollout.evaluation.figures.CopyFrom(figures)


def needs_error_rate_analysis(service: Service) -> bool:
    """Returns whether a service's new revision is still subject to error-rate analysis, which could fail it.

    That requires routes to its tasks, and that its canaries were not promoted by force.
    """
    is_forced = service.rollout.update.canary == types.CANARY_STAGE_FORCED
    return has_new_revision(service) and routes_to_tasks(service.spec) and not is_forced


def evaluate_rollout(inputs: RolloutInputs) -> RolloutStatus:
    """Computes a service's rollout status from its tasks.

    Once the status is failed, it stays failed until the service works or a new evaluation starts.
    """
    service = inputs.service
    desired = desired_tasks(service)
    has_waiting_revision = has_fallback(service) and is_waiting(service)
    is_done = service.rollout.is_skipped and not service.rollout.wait.migrations
    # A scheduled job succeeds at once, because each of its runs has its own result.
    if is_done or (is_scheduled(service) and not has_waiting_revision):
        return status_after(service, RolloutEvent.SUCCEEDED)
    if has_paused_update(service):
        return RolloutStatus(
            objects.ROLLOUT_PHASE_PAUSED,
            service.rollout.evaluation.cause if fails_requests(service) else objects.CAUSE_NONE,
        )
    if fails_requests(service):  # healthy tasks do not disprove failing requests
        return status_after(service, RolloutEvent.FAILED, service.rollout.evaluation.cause)
    if is_waiting(service) or desired is None:
        return status_after(service, RolloutEvent.RESTARTED)
    return _evaluate_slots(inputs, desired)


def _evaluate_slots(inputs: RolloutInputs, desired: int) -> RolloutStatus:
    service = inputs.service
    proven, unproven = _job_slots(inputs) if is_job(service) else _service_slots(inputs)
    proven += inputs.proven_slots
    failed = sum(slot.cause in _FAILURES for slot in unproven)
    if _tolerates(service, failed, desired):
        proven += failed
        unproven = [slot for slot in unproven if slot.cause not in _FAILURES]
    if has_canary(service):
        if awaits_promotion(service) and not unproven:
            return status_after(service, RolloutEvent.CANARIES_PROVEN)
    elif proven >= desired:
        is_compared_with_old_service = service.rollout.evaluation.old_service_id and not failed
        # Error-rate analysis can still fail the revision.
        if needs_error_rate_analysis(service) or is_compared_with_old_service:
            return status_after(service, RolloutEvent.RESTARTED)
        return status_after(
            service, RolloutEvent.TASKS_PROVEN if has_running_update(service) else RolloutEvent.SUCCEEDED
        )
    return _unproven_status(service, unproven)


def _unproven_status(service: Service, slots: Sequence[_Unproven]) -> RolloutStatus:
    if has_running_update(service) and not has_canary(service):
        # The running update handles these slots itself, and may still have work to do in other slots.
        slots = [slot for slot in slots if slot.cause not in (objects.CAUSE_NOT_RESTARTED, objects.CAUSE_OVERDUE)]
    worst = min(slots, key=lambda slot: _RANKS.index(slot.cause), default=_Unproven(objects.CAUSE_NONE))
    # Success needs all slots to have lasted, but one overdue slot is enough for a failure.
    all_last_at_ms = max((slot.lasts_at_ms for slot in slots), default=0)
    review_at_ms = min(filter(None, (all_last_at_ms, *(slot.due_at_ms for slot in slots))), default=None)
    if worst.cause in _FAILURES:
        event = RolloutEvent.FAILED
    elif worst.cause == objects.CAUSE_RESTARTING:
        event = RolloutEvent.TASK_CRASHED
    elif service.rollout.phase == objects.ROLLOUT_PHASE_SUCCEEDED and not is_stable(service):
        event = RolloutEvent.RESTARTED  # The revision succeeded without any task, so these are its first.
    else:
        event = RolloutEvent.TASK_STARTING
    if service.rollout.phase in TRANSITIONS[event].sources:
        return RolloutStatus(next_phase(service, event), worst.cause, worst.task_id, review_at_ms)
    return RolloutStatus(
        service.rollout.phase, service.rollout.evaluation.cause, service.rollout.evaluation.task_id, review_at_ms
    )


def _tolerates(service: Service, failed: int, desired: int) -> bool:
    """Returns whether an update's share of failed slots is within its ``max_failure_ratio``.

    The update then succeeds despite those slots.
    """
    if is_job(service) or not update_state(service) or has_canary(service) or failed >= desired:
        return False
    if 0 < service.rollout.update.completed_at_unix_ms < service.rollout.evaluation.since_unix_ms:
        return False  # This evaluation is of a later change than the update, such as scaling.
    return failed / desired <= effective_config(service).max_failure_ratio


def may_be_one_shot(service: Service) -> bool:
    """Returns whether a regular service looks like a job: it can exit without a restart and publishes no ports."""
    may_end = service.spec.task.restart.condition in MAY_COMPLETE
    return may_end and not is_job(service) and not service.spec.endpoint.ports


def monitor_period_ms(service: Service) -> int:
    """Returns how long a service's new task without a health check must run before it counts as working.

    A one-shot task gets a longer default, so that it has time to fail. Only the restart condition ``none`` counts as
    one-shot here, because servers commonly use ``on-failure``.
    """
    config = effective_config(service)
    runs_once = service.spec.task.restart.condition == types.RESTART_CONDITION_NONE and may_be_one_shot(service)
    return defaults.DEPLOY_ONE_SHOT_WAIT_MS if runs_once and not config.HasField("monitor_ms") else monitor_ms(config)


def has_lasted(task: Task, service: Service, now_ms: int) -> bool:
    """Returns whether a running task has proved that it works, by being healthy or running for the monitor period.

    Health alone is not enough after a crash in the slot, or during an update (see `_is_watched_longer`). The task must
    then run for the whole period.
    """
    if not _is_up(task):
        return False
    follows_crash = task.restart_count and task.meta.created_at_unix_ms > service.rollout.evaluation.since_unix_ms
    if task.status.health.state == types.HEALTH_STATE_HEALTHY and not follows_crash and not _is_watched_longer(service):
        return True
    return now_ms >= task.running_since_unix_ms + monitor_period_ms(service)


def _is_watched_longer(service: Service) -> bool:
    """Returns whether a service's tasks must run for the whole monitor period even if they are healthy."""
    if has_canary(service):
        return False  # a canary is monitored until its promotion anyway
    if is_rolling_forward(service):
        return True
    if is_stable(service):
        return False
    # A new service, which may be a renamed service, is monitored only if its stack file asks for a longer period than
    # the default or for automatic rollback.
    config = effective_config(service)
    return monitor_ms(config) > defaults.UPDATE_MONITOR_MS or config.failure_action == types.FAILURE_ACTION_ROLLBACK


def _is_up(task: Task) -> bool:
    has_limits = not task.limits_version or task.status.limits.version == task.limits_version
    return task.status.state == types.TASK_STATE_RUNNING and has_limits


def slot_criteria(inputs: RolloutInputs) -> SlotCriteria:
    """Returns the thresholds of a rollout, which asks whether the tasks of the latest revision have lasted."""
    return SlotCriteria(
        is_down=inputs.is_down,
        is_relevant=lambda task: belongs_to(task, inputs.service),
        is_steady=lambda task: has_lasted(task, inputs.service, inputs.now_ms),
        is_crash_loop=lambda task: _is_crash_loop(task, inputs),
    )


def _service_slots(inputs: RolloutInputs) -> tuple[int, list[_Unproven]]:
    """Evaluates the slots of a service that is not a job, and returns (number proven, unproven slots).

    A slot is proven if the latest revision works in it. Slots that the rollout has not reached are in neither result.
    """
    service = inputs.service
    criteria = slot_criteria(inputs)
    kept = (task for task in inputs.tasks if task.desired_state != types.TASK_STATE_REMOVE)
    proven = 0
    unproven = []
    for tasks in tasks_by_slot(kept).values():
        slot = classify_slot(tasks, service, criteria)
        is_reached = slot is not None and should_run(slot.task)
        if not is_reached and not is_current(max(tasks, key=lambda task: task.meta.created_at_unix_ms), service):
            if any(map(should_run, tasks)) and is_global(service) and not has_running_update(service):
                proven += 1  # the update has skipped a node that accepts no new tasks
        elif slot is not None and slot.kind in WORKING_CLASSES:
            proven += 1
        elif slot is not None:
            unproven.append(_why_unproven(slot, inputs))
    return proven, unproven


def _why_unproven(slot: SlotHealth, inputs: RolloutInputs) -> _Unproven:
    """Returns why a slot does not yet show that its revision works, and when time alone may change that."""
    service = inputs.service
    task = slot.task
    if slot.kind is SlotClass.UNREACHABLE:
        return _Unproven(objects.CAUSE_NODE_DOWN, task.id)
    if slot.kind is SlotClass.FAILED:
        return _Unproven(objects.CAUSE_NOT_RESTARTED, task.id)
    lasts_at_ms = task.running_since_unix_ms + monitor_period_ms(service) if _is_up(task) else 0
    crashed_id = slot.crashed.id if slot.crashed else ""
    if slot.kind is SlotClass.CRASH_LOOPING:
        return _Unproven(objects.CAUSE_CRASH_LOOP, crashed_id, lasts_at_ms)
    cause, task_id = objects.CAUSE_NONE, ""
    # For a task that has only just exited, the restart policy has yet to decide whether that was a crash.
    if slot.kind is SlotClass.RESTARTING and task.restart_count:
        cause, task_id = objects.CAUSE_RESTARTING, crashed_id
    elif is_unplaced(task):
        cause, task_id = objects.CAUSE_UNPLACED, task.id
    if lasts_at_ms:
        return _Unproven(cause, task_id, lasts_at_ms)
    since_ms = max(task.meta.created_at_unix_ms or inputs.now_ms, service.rollout.evaluation.since_unix_ms)
    due_at_ms = since_ms + progress_deadline_ms(effective_config(service))
    due_at_ms = min(due_at_ms, overdue_failure_ms(task, service, since_ms) or due_at_ms)
    if inputs.now_ms >= due_at_ms:
        return _Unproven(objects.CAUSE_OVERDUE, task.id)
    return _Unproven(cause, task_id, due_at_ms=due_at_ms)


def _is_crash_loop(replacement: Task, inputs: RolloutInputs) -> bool:
    """Returns whether a restarted task is in a crash loop, so that a rollout should stop waiting for it.

    That is the case after too many consecutive restarts, or if its restart delay is too long. The replacement's
    creation time is taken as the time at which its predecessor crashed.
    """
    service = inputs.service
    evaluation = service.rollout.evaluation
    crashed_ms = replacement.meta.created_at_unix_ms or inputs.now_ms
    is_earlier = crashed_ms <= evaluation.since_unix_ms
    is_excused = crashed_ms <= evaluation.excused_until_unix_ms
    free_restarts = defaults.RESTART_BACKOFF_FREE if is_job(service) else 1
    if replacement.restart_count > free_restarts and not (is_earlier or is_excused):
        return True
    if replacement.desired_state >= types.TASK_STATE_RUNNING or has_running_update(service):
        return False  # The task has no restart delay left, or the update's failure action decides.
    longest_ms = defaults.DEPLOY_STARTUP_WAIT_MS if is_excused else defaults.DEPLOY_RESTART_WAIT_MS
    return replacement.not_before_unix_ms - max(crashed_ms, evaluation.since_unix_ms) > longest_ms


def _job_slots(inputs: RolloutInputs) -> tuple[int, list[_Unproven]]:
    """Evaluates a job's current run, and returns (number of completed slots, other slots that have started)."""
    run = current_run(inputs.service, inputs.tasks).values()
    unproven = []
    for state, task, attempts in run:
        if state is SlotState.FAILED:
            unproven.append(_Unproven(objects.CAUSE_NOT_RESTARTED, task.id))
        elif state is not SlotState.COMPLETED:
            unproven.append(_examine_attempt(task, attempts, inputs))
    return len(run) - len(unproven), unproven


def _examine_attempt(task: Task, attempts: Sequence[Task], inputs: RolloutInputs) -> _Unproven:
    if not task.restart_count:
        return _Unproven(objects.CAUSE_NONE)
    # A job with `max_attempts` gets all its attempts.
    is_hopeless = not task.spec.restart.max_attempts and _is_crash_loop(task, inputs)
    ended = last_exit(attempts) or Task()
    return _Unproven(objects.CAUSE_CRASH_LOOP if is_hopeless else objects.CAUSE_RESTARTING, ended.id)

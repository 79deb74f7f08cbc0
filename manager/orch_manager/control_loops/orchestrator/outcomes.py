"""Decides whether the latest change to a service has worked. Only a spec that has run becomes a rollback target."""

from __future__ import annotations

from orch_manager.control_loops.orchestrator.decisions import Decisions, ServiceContext
from orch_manager.control_loops.orchestrator.rolling_update import PAUSED, ROLLING, effective_config
from orch_manager.state import task_states
from orch_model.services.canary import awaits_promotion, has_canary
from orch_model.services.job_completions import SlotState, current_run
from orch_model.services.modes import Slot, desired_tasks, is_job, monitor_ms, progress_deadline_ms, slot_of
from orch_model.services.slots import has_finished_its_work
from orch_proto import objects_pb2 as objects
from orch_proto.objects_pb2 import ReleaseOutcome, Task
from orch_proto.types_pb2 import HEALTH_STATE_HEALTHY, UpdateConfig


def decide(context: ServiceContext, decisions: Decisions) -> ReleaseOutcome.ValueType:
    """Returns the outcome of a service so far, and adds the time to look again to `decisions`."""
    service = context.service
    state, desired = service.update_status.state, desired_tasks(service)
    if state in PAUSED or awaits_promotion(service):
        return objects.RELEASE_OUTCOME_PAUSED if state in PAUSED else objects.RELEASE_OUTCOME_CANARY
    if service.waits_for or desired is None or has_canary(service):
        return objects.RELEASE_OUTCOME_IN_PROGRESS
    good, has_failed = _job_results(context) if is_job(service) else _task_results(context, decisions)
    if state in ROLLING:
        return objects.RELEASE_OUTCOME_MONITORED if good >= desired else objects.RELEASE_OUTCOME_IN_PROGRESS
    # A completed update may have tolerated failures, or skipped nodes.
    if good >= desired or (state and good):
        return objects.RELEASE_OUTCOME_SUCCEEDED
    if has_failed or service.outcome == objects.RELEASE_OUTCOME_FAILED:
        return objects.RELEASE_OUTCOME_FAILED
    was_good = service.has_run and service.outcome == objects.RELEASE_OUTCOME_SUCCEEDED
    return service.outcome if was_good else objects.RELEASE_OUTCOME_IN_PROGRESS


def has_lasted(task: Task, config: UpdateConfig, now_ms: int) -> bool:
    """Returns whether a task runs, and is healthy or has outlived the monitoring period."""
    is_proven = task.status.health.state == HEALTH_STATE_HEALTHY
    return _is_up(task) and (is_proven or now_ms >= task.running_since_unix_ms + monitor_ms(config))


def _is_up(task: Task) -> bool:
    return task.status.state == task_states.RUNNING and not task_states.awaits_limits(task)


def _job_results(context: ServiceContext) -> tuple[int, bool]:
    """Returns the number of completions, and whether an attempt has failed for good or repeatedly."""
    run = current_run(context.service, context.tasks).values()
    has_failed = any(slot.state is SlotState.FAILED or slot.task.restart_count > 1 for slot in run)
    return sum(slot.state is SlotState.COMPLETED for slot in run) + context.resting_done, has_failed


def _task_results(context: ServiceContext, decisions: Decisions) -> tuple[int, bool]:
    """Returns the number of slots in which the spec works, and whether a task has failed or is overdue."""
    service, config = context.service, effective_config(context)
    deadline_ms = progress_deadline_ms(config)
    placement, period_ms = service.spec.task.placement, monitor_ms(config)
    good: set[Slot] = set()
    has_failed, monitored_ms = False, []
    for task in context.tasks:
        if task.spec_version != service.spec_version or task.spec.placement != placement:
            continue
        if task.status.state == task_states.COMPLETE and has_finished_its_work(task):
            good.add(slot_of(task))
        elif task_states.has_failed(task):
            has_failed = True
        elif task_states.should_run(task) and not task_states.is_terminal(task):
            if has_lasted(task, config, context.now_ms):
                good.add(slot_of(task))
                continue
            has_failed |= task.restart_count > 1
            if _is_up(task):
                monitored_ms.append(task.running_since_unix_ms + period_ms)
            elif context.now_ms < (due_ms := (task.meta.created_at_unix_ms or context.now_ms) + deadline_ms):
                decisions.wake_at(due_ms)
            else:
                has_failed = True
    if monitored_ms:
        # After an update, the first task that lasts can decide the outcome. Otherwise it takes all of them.
        is_updated = service.update_status.state and service.update_status.state not in ROLLING
        decisions.wake_at(min(monitored_ms) if is_updated else max(monitored_ms))
    return len(good) + context.resting_done, has_failed

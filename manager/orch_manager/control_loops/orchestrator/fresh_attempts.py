"""Cuts short the restart backoff of a service's tasks when a change to the service starts a new rollout evaluation.

The change may have removed the cause of the earlier failures, so their backoff must not decide the evaluation.
"""

from orch_manager.control_loops.orchestrator.decisions import Create, Decisions, EndPortWait, ServiceContext
from orch_manager.state import task_states
from orch_model.services.modes import Slot, is_scheduled, slot_of
from orch_model.services.readiness import is_overdue, listen_timeout_ms
from orch_model.services.revisions import belongs_to, is_waiting
from orch_model.services.rollouts import has_paused_update
from orch_model.services.slot_health import is_periodic
from orch_proto.objects_pb2 import Task


def decide(context: ServiceContext) -> Decisions:
    """Replaces each task whose restart delay began before the current rollout evaluation with a task that has no delay.

    Simply starting the delayed task would not work, because its node may already have rejected it.

    If the change has turned off the wait for ports, overdue tasks are told to stop waiting.
    """
    service = context.service
    decisions = Decisions()
    if is_scheduled(service) or is_waiting(service) or has_paused_update(service):
        return decisions  # The service's tasks are not being evaluated.
    if not listen_timeout_ms(service):
        decisions.actions += [
            EndPortWait(task) for task in context.tasks if is_overdue(task) and task.HasField("port_wait")
        ]
    delayed = [task for task in context.tasks if _waits_since_before_evaluation(task, context)]
    if not delayed:
        return decisions
    by_slot: dict[Slot, list[Task]] = {}
    for task in context.tasks:
        by_slot.setdefault(slot_of(task), []).append(task)
    for task in delayed:
        slot = slot_of(task)
        if not is_periodic(task, by_slot[slot]):
            reason = "a change to the service has ended the restart delay"
            decisions.stop(task, reason)
            decisions.actions.append(Create(slot, reason, task_states.READY, target_task_id=task.target_task_id))
    return decisions


def _waits_since_before_evaluation(task: Task, context: ServiceContext) -> bool:
    if not task_states.is_delayed(task, context.now_ms) or not belongs_to(task, context.service):
        return False
    # A task created in this step has no creation time yet. An evaluation that starts in the future, because of a wrong
    # clock, would end every delay.
    return 0 < task.meta.created_at_unix_ms < context.service.rollout.evaluation.since_unix_ms <= context.now_ms

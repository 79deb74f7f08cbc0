"""Shuts down the tasks of a service that was stopped with `orch stack stop`."""

from typing import Final

from orch_manager.control_loops.orchestrator.decisions import Decisions, ServiceContext, SetDesired
from orch_manager.releases.completed_work import may_complete
from orch_manager.state import task_states
from orch_model.services.modes import is_job, slot_of

_REASON: Final = "the service is stopped"


def decide(context: ServiceContext) -> Decisions:
    """Returns the actions that take down all live tasks of a stopped service.

    A slot with a live task loses all its tasks, as in scaling to zero, so that starting the service fills it again.
    Other slots keep their task history, which shows that they have completed or failed permanently. A job's slots keep
    their history too, because the restart policy decides what happens to an interrupted task.
    """
    service = context.service
    decisions = Decisions()
    emptied = set()
    for task in filter(task_states.should_run, context.tasks):
        has_just_completed = task.status.state == task_states.COMPLETE and may_complete(service)
        if is_job(service) or has_just_completed:
            decisions.stop(task, _REASON)
        else:
            emptied.add(slot_of(task))
    # Live tasks come last, so that if the step is cut short, the next step finds their slots again.
    for task in sorted(context.tasks, key=task_states.should_run):
        if slot_of(task) in emptied and task.desired_state < task_states.REMOVE:
            decisions.actions.append(SetDesired(task, task_states.REMOVE, _REASON))
    return decisions

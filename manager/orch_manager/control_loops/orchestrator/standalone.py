"""Reconciles the tasks of a standalone container. Each run of the container is one task in slot 1."""

from orch_manager.control_loops.orchestrator.decisions import Create, Decisions, ServiceContext
from orch_manager.control_loops.orchestrator.slot_table import Slots
from orch_manager.control_loops.orchestrator.slots import start_ready_tasks
from orch_manager.state import task_states
from orch_model.services import restart
from orch_model.services.modes import is_current_run
from orch_model.services.task_counts import is_on_node
from orch_proto import defaults
from orch_proto.objects_pb2 import Task


def decide(context: ServiceContext) -> Decisions:
    """Returns the actions that create, start, stop or restart the task of a standalone container."""
    spec = context.service.spec
    decisions = Decisions()
    last = _last_task(context)
    is_stopped = spec.standalone_state == task_states.SHUTDOWN
    for task in filter(task_states.should_run, context.tasks):
        if task is not last or is_stopped:
            decisions.stop(task, "the container was stopped")
    if last is None and not is_stopped:
        # The previous run must first release its ports and addresses.
        if not decisions.actions and not Slots(context).stopping(1, set()):
            decisions.actions.append(Create(1, "created", task_states.READY))
    elif last is not None and not decisions.actions and spec.standalone_state == task_states.RUNNING:
        _keep_running(context, last, decisions)
    return decisions


def removal_time_ms(context: ServiceContext) -> int | None:
    """Returns when to remove a container that was created with ``--rm``, or None while it is in use."""
    spec = context.service.spec
    last = _last_task(context)
    if not spec.task.standalone.auto_remove:
        return None
    if spec.standalone_state == task_states.READY:
        return context.service.meta.updated_at_unix_ms + defaults.UNSTARTED_CONTAINER_MS
    if last is None:
        return context.now_ms if spec.standalone_state == task_states.SHUTDOWN else None
    # A container on a node that is down may still be running.
    may_return = spec.standalone_state == task_states.RUNNING and is_on_node(last)
    return None if task_states.should_run(last) or may_return else context.now_ms


def _last_task(context: ServiceContext) -> Task | None:
    return task_states.newest(task for task in context.tasks if is_current_run(task, context.service))


def _keep_running(context: ServiceContext, task: Task, decisions: Decisions) -> None:
    """Adds the actions for the task of a standalone container that should be running.

    A waiting task is started, and the restart policy is applied to a task that has exited or must leave its node.
    """
    if not task_states.should_run(task):
        return
    eviction = context.eviction_of(task).reason
    has_ended = bool(eviction) or task_states.is_terminal(task)
    if task_states.is_delayed(task, context.now_ms) or not has_ended:
        # Wait until the allocator has added the static addresses.
        if all(attachment.addresses for attachment in task.networks):
            start_ready_tasks(Slots(context), decisions, set())
        return
    decision = restart.decide_restart(task, context.tasks, context.service.spec.task.restart, context.now_ms)
    decisions.stop(task, eviction or decision.reason)
    if decision.restart and not context.service.spec.task.standalone.stays_stopped:
        not_before_ms = context.now_ms + decision.delay_ms
        decisions.actions.append(
            Create(1, f"replaces: {decision.reason}", task_states.READY, not_before_ms, decision.count)
        )

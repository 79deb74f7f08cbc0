"""Carries out the task moves that a rebalance has queued. See docs/decisions/0087-rebalance.md.

A move starts a replacement on the new node, and stops the old task once the replacement works. Unlike in a drain, the
old task is allowed to stay where it is, so any obstacle abandons the move.
"""

from orch_manager.control_loops.orchestrator import rolling_update
from orch_manager.control_loops.orchestrator.decisions import Create, Decisions, ServiceContext, SetMove
from orch_manager.releases.revision_choice import serving_service
from orch_manager.state import task_states
from orch_model.events import failure_text
from orch_model.services.canary import has_canary
from orch_model.services.modes import progress_deadline_ms
from orch_model.services.rebalance_moves import ABANDONED, ARRIVING, LEAVING, QUEUED, describe, is_moving
from orch_model.services.revisions import belongs_to, is_waiting
from orch_model.services.rollout_status import has_lasted, monitor_period_ms
from orch_model.services.rollouts import has_unfinished_update
from orch_proto.objects_pb2 import MoveState, Service, Task, TaskMove


def update_obstacle(service: Service, task: Task) -> str:
    """Returns why a rebalance cannot move a task (its service has a canary or an unfinished update), or ""."""
    service = serving_service(service)
    if has_canary(service):
        return "the service has a canary release"
    is_outdated = not belongs_to(task, service)
    is_updating = is_waiting(service) or has_unfinished_update(service)
    return "the service has an unfinished update" if is_outdated or is_updating else ""


def decide(context: ServiceContext) -> Decisions:
    """Returns the actions that advance the moves of a service's tasks to other nodes during a rebalance.

    Moves in flight are finished or abandoned, and as many queued moves are started as the update's parallelism allows.
    """
    decisions = Decisions()
    moving = sorted(filter(is_moving, context.tasks), key=lambda task: task.slot)
    leaving = {task.slot: task for task in moving if task.move.state == LEAVING}
    arriving = {task.slot: task for task in moving if task.move.state == ARRIVING}
    queued = {task.slot: task for task in moving if task.move.state == QUEUED}
    failed_nodes = set()
    for slot in sorted({*leaving, *arriving}):
        old, new = leaving.get(slot), arriving.get(slot)
        if old is not None and _may_stay(old, context):
            problem = update_obstacle(context.service, old) or _failure(new, context, decisions)
            if problem:
                failed_nodes.add(old.move.node_id)
                _abandon(old, new, problem, decisions)
            elif new and has_lasted(new, context.service, context.now_ms):
                decisions.stop(old, f"moved to {old.move.node_name}")
        elif new is not None:
            _settle(new, context, decisions)

    batch = rolling_update.batch_size(context.service.spec.update, outdated=len(queued), in_flight=len(arriving))
    for task in queued.values():
        if problem := update_obstacle(context.service, task):
            _abandon(task, None, problem, decisions)
        elif task.move.node_id in failed_nodes:
            _abandon(task, None, "an earlier move to that node was abandoned", decisions)
        elif batch and _may_stay(task, context):
            arrival = _advance(task, ARRIVING).move
            decisions.actions += [_advance(task, LEAVING), Create(task.slot, describe(arrival), move=arrival)]
            batch -= 1
    # While a new revision waits, only tasks of the stable revision move.
    return decisions.for_stable_revision() if is_waiting(context.service) else decisions


def _may_stay(task: Task, context: ServiceContext) -> bool:
    """Returns whether a task could keep serving if its move were abandoned."""
    return task_states.is_serving(task) and not context.eviction_of(task).reason


def _abandon(old: Task, new: Task | None, problem: str, decisions: Decisions) -> None:
    decisions.actions.append(_advance(old, ABANDONED, problem))
    if new is not None:
        decisions.stop(new, "its move was abandoned")


def _advance(task: Task, state: MoveState.ValueType, reason: str = "") -> SetMove:
    move = TaskMove(state=state, node_id=task.move.node_id, node_name=task.move.node_name)
    move.reason = reason or task.move.reason
    return SetMove(task, move)


def _failure(new: Task | None, context: ServiceContext, decisions: Decisions) -> str:
    """Returns why the new task of a rebalancing move will not take over, or "" if it still can.

    Also adds a timer to `decisions` for the next check.
    """
    if new is None or task_states.is_terminal(new):
        return f"the new task ended: {failure_text(new)}" if new else "the new task was stopped"
    if new.status.unschedulable or new.status.blocked_by_old_task:
        return f"the new task cannot start: {new.status.message}"
    config = context.service.spec.update
    problem, grace_end_ms = context.eviction_of(new)
    if problem or grace_end_ms:
        return problem or "that node is down"
    if new.status.state == task_states.RUNNING:
        if not has_lasted(new, context.service, context.now_ms):
            decisions.wake_at(new.running_since_unix_ms + monitor_period_ms(context.service))
        return ""
    due_ms = max(new.meta.created_at_unix_ms or context.now_ms, context.leader_since_ms) + progress_deadline_ms(config)
    decisions.wake_at(due_ms)
    return "the new task did not become healthy in time" if context.now_ms >= due_ms else ""


def _settle(new: Task, context: ServiceContext, decisions: Decisions) -> None:
    """Finishes a rebalancing move whose old task is gone, by clearing `move` on the new task.

    The move counts as in flight until the update's `delay` has passed. A new task that cannot get its node is stopped.
    """
    end_ms = new.running_since_unix_ms + context.service.spec.update.delay_ms
    if new.status.state < task_states.ASSIGNED:
        # Stopping the task gives the slot a new task that may run on any node.
        if problem := _failure(new, context, decisions):
            decisions.stop(new, problem)
    elif new.running_since_unix_ms and context.now_ms < end_ms:
        decisions.wake_at(end_ms)
    else:
        decisions.actions.append(SetMove(new, TaskMove()))

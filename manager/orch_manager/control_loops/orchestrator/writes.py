"""Writes the orchestrator's decisions to the store."""

from orch_manager.clock import IdSource
from orch_manager.control_loops.orchestrator.decisions import (
    Action,
    Create,
    EndPortWait,
    ReplacePod,
    SetDesired,
    SetGracefulReplacement,
    SetLimits,
    SetMove,
)
from orch_manager.control_loops.orchestrator.rolling_update import UpdateChange, UpdateStep
from orch_manager.releases.pods import added_sidecars, as_given_up, rollback_obstacle, rollout_members
from orch_manager.releases.revision_choice import is_lost, note_lost, takes_volumes
from orch_manager.releases.rollback import with_automatic_rollback
from orch_manager.releases.stack_releases import mark_undone, service_declaration
from orch_manager.state import job_starts, task_states
from orch_manager.state.volumes.anonymous import release_unmounted, with_replica_volumes
from orch_manager.store.schema import copy_of
from orch_manager.store.transaction import Transaction
from orch_model.services.modes import is_standalone
from orch_model.services.restart import is_restart
from orch_model.services.revisions import has_fallback, is_waiting, without_new_revision
from orch_model.services.rollouts import complete_update, pause_update, was_rolled_back
from orch_model.services.standalone_runs import carry_over
from orch_proto.objects_pb2 import ROLLOUT_PHASE_ROLLED_BACK, Service, Stack, Task


def apply(transaction: Transaction, service: Service, action: Action, ids: IdSource) -> None:
    """Applies one of the orchestrator's actions, by staging the task that it creates or changes."""
    if isinstance(action, Create):
        _create(transaction, service, action, ids.new())
    elif isinstance(action, SetDesired):
        set_desired(transaction, action)
    elif isinstance(action, SetLimits):
        _set_limits(transaction, service, action)
    elif isinstance(action, SetGracefulReplacement):
        _set_graceful_replacement(transaction, action)
    else:
        task = copy_of(transaction.get(Task, action.task.id) or action.task)
        if isinstance(action, SetMove):
            task.move.CopyFrom(action.move)
        elif isinstance(action, EndPortWait):
            task.ClearField("port_wait")
        elif isinstance(action, ReplacePod):
            task.replaced_for = action.sidecar
        else:
            task.spec.placement.CopyFrom(service.spec.task.placement)
        transaction.stage(task)


def record_job_run(transaction: Transaction, service_id: str) -> None:
    """Records the number and start time of a job's run, once its dependencies let it start."""
    service = transaction.get(Service, service_id)
    if service is None or is_waiting(service) or service.job_status.iteration == service.spec_version:
        return
    edited = copy_of(service)
    edited.job_status.iteration = service.spec_version
    edited.job_status.last_execution_unix_ms = transaction.now_unix_ms
    transaction.stage(edited)


def record_node_count(transaction: Transaction, service: Service, count: int) -> None:
    """Records a global service's desired task count, which clients cannot compute themselves."""
    if service.HasField("global_nodes") and service.global_nodes == count:
        return
    edited = copy_of(service)
    edited.global_nodes = count
    transaction.stage(edited)


def _create(transaction: Transaction, service: Service, action: Create, task_id: str) -> None:
    if action.is_stable:
        if service.previous.stays_stopped:
            edited = transaction.edit(Service, service.id)
            edited.previous.stays_stopped = False
            transaction.stage(edited)
        service = without_new_revision(service)
    elif takes_volumes(action.slot, service):
        # The new revision may convert the files in the slot's volumes, so the stable revision of its pod must never
        # return to this slot.
        for member in rollout_members(transaction, transaction.edit(Service, service.id)):
            if has_fallback(member) and not is_lost(action.slot, member):
                edited = copy_of(member)
                note_lost(action.slot, edited)
                transaction.stage(edited)
    task = task_states.new_task(service, action.slot, task_id=task_id, now_ms=transaction.now_unix_ms)
    task.desired_state = action.desired_state
    task.not_before_unix_ms = action.not_before_ms
    task.restart_count = action.restart_count
    task.is_provisional = job_starts.has_limited_attempts(task)
    task.stop_first_reason = action.stop_first_reason
    task.target_task_id = action.target_task_id
    task.status.message = action.reason
    slot_tasks = transaction.find(Task, slot=(service.id, action.slot))
    task_states.set_port_wait(task, service, slot_tasks, is_restart=action.is_stable or is_restart(task))
    if action.move:
        task.node_id = action.move.node_id
        task.move.CopyFrom(action.move)
    if is_standalone(service):
        earlier = transaction.find(Task, service_id=service.id)
        if old := task_states.newest(earlier):
            task_states.pin_to_files(task, earlier)
            carry_over(old, task, is_restart=bool(action.not_before_ms))
    transaction.stage(with_replica_volumes(transaction, task))


def _set_graceful_replacement(transaction: Transaction, action: SetGracefulReplacement) -> None:
    current = transaction.get(Task, action.task.id)
    if current is not None and bool(current.graceful_replacement_since_unix_ms) != action.is_active:
        task = copy_of(current)
        task.graceful_replacement_since_unix_ms = transaction.now_unix_ms if action.is_active else 0
        transaction.stage(task)


def _set_limits(transaction: Transaction, service: Service, action: SetLimits) -> None:
    current = transaction.get(Task, action.task.id)
    if current is None or task_states.is_terminal(current):
        return
    task = copy_of(current)
    task.spec.resources.limits.CopyFrom(service.spec.task.resources.limits)
    task.spec_version = task.limits_version = service.spec_version
    transaction.stage(task)


def set_desired(transaction: Transaction, action: SetDesired) -> None:
    """Advances a task's desired state, for example to SHUTDOWN. Does nothing if the task is already that far."""
    current = transaction.get(Task, action.task.id)
    if current is None or current.desired_state >= action.desired_state:
        return
    task = copy_of(current)
    task.desired_state = action.desired_state
    job_starts.confirm_if_due(task)
    task.awaits_proxy |= action.awaits_proxy
    task.graceful_replacement_since_unix_ms = 0
    if is_standalone(task) and (container := transaction.get(Service, task.service_id)):
        # The container's current settings say how to stop the task.
        task.spec.standalone.CopyFrom(container.spec.task.standalone)
    # A finished task keeps the agent's last message. Otherwise, record why it is being stopped.
    if not task_states.is_terminal(task) and action.desired_state > task_states.RUNNING:
        task_states.set_message(task, action.reason)
    transaction.stage(task)


def write_update_state(transaction: Transaction, service: Service, change: UpdateChange) -> None:
    """Stores a change to a service's rolling update, and restores the previous spec if the update rolls back.

    A rollback includes the pod's sidecars. If something prevents the rollback, the update is paused instead.
    """
    current = transaction.get(Service, service.id)
    assert current is not None
    members = rollout_members(transaction, current)
    if change.step is UpdateStep.ROLL_BACK and (obstacle := rollback_obstacle(members)):
        change = UpdateChange(UpdateStep.PAUSE, f"{change.message}; {obstacle}")
    edited = copy_of(current)
    match change.step:
        case UpdateStep.CONTINUE:
            edited.rollout.update.message = change.message
        case UpdateStep.PAUSE:
            noun = "rollback" if was_rolled_back(current) else "update"
            pause_update(edited, f"{noun} paused: {change.message}")
        case UpdateStep.ROLL_BACK:
            edited = _roll_back(transaction, current, members[1:], f"rolled back: {change.message}")
        case UpdateStep.COMPLETE:
            complete_update(edited, change.message, transaction.now_unix_ms)
    update = edited.rollout.update
    update.unplaced_before = max(update.unplaced_before, change.unplaced_before)
    if change.canary is not None:
        update.canary = change.canary
    transaction.stage(edited)
    if change.step is UpdateStep.COMPLETE and edited.keeps_anonymous_volumes:
        release_unmounted(transaction, edited)


def _roll_back(transaction: Transaction, main: Service, sidecars: list[Service], message: str) -> Service:
    """Stores the automatic rollback of a service's sidecars and of its release. Returns the rolled-back service."""
    now_ms = transaction.now_unix_ms
    for sidecar in added_sidecars(transaction, main):
        transaction.stage(as_given_up(sidecar))
    restored = [with_automatic_rollback(transaction, each, message, now_ms) for each in filter(has_fallback, sidecars)]
    for sidecar in restored:
        transaction.stage(sidecar)
    edited = with_automatic_rollback(transaction, main, message, now_ms)
    stack = transaction.get(Stack, main.stack_id)
    # A service pending removal is not part of the current release.
    if stack is not None and not stack.pending_delete and not main.is_pending_removal:
        stack = copy_of(stack)
        stack.current.phase = ROLLOUT_PHASE_ROLLED_BACK
        specs = [service_declaration(transaction, each) for each in (edited, *restored)]
        mark_undone((stack.current, *stack.history), specs)
        transaction.stage(stack)
    return edited

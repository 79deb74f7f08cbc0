"""The store writes with which an operation stops the tasks of its volumes and switches them to the new data.

The `Operation` record keeps other operations away from its start. When the tasks must stop, the operation also puts a
lock on each copy, which the scheduler reads. The same write stops each task and creates its replacement, which waits
for the lock to end. So no restart policy or service revision is involved, and the tasks start again whatever happens.
"""

from collections.abc import Mapping

from orch_manager.clock import IdSource
from orch_manager.state import job_starts, task_states
from orch_manager.state.volumes import anonymous, copy_changes
from orch_manager.state.volumes import copies as volume_copies
from orch_manager.state.volumes.copies import (
    CURRENT,
    DIVERGED,
    REPLACED,
    STALE,
    UNUSED,
    copy_on,
    node_name,
)
from orch_manager.state.volumes.protection import policies_of
from orch_manager.store.schema import copy_of
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.backups import records
from orch_manager.volumes.mounts import leave_anonymous_volumes, mounting_tasks, rejected_tasks, unplaced_tasks
from orch_manager.volumes.operations.planning import Plan, check_mounting_tasks, check_replaceable
from orch_model.backups.repositories import repository_of
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import is_standalone, slot_of
from orch_model.services.revisions import has_fallback, waits_for_data
from orch_model.services.standalone_runs import carry_over
from orch_model.services.stop_delay import has_polling_proxy
from orch_model.volumes.operations import is_open
from orch_proto.node_pb2 import LocalVolume
from orch_proto.objects_pb2 import Node, Operation, Service, Task, VolumeCopy, VolumeLock
from orch_rpc.errors import FailedPrecondition


def take(transaction: Transaction, plan: Plan, operation_id: str, ids: IdSource) -> list[tuple[Task, str]]:
    """Locks the copies and tells their tasks to stop. Returns each stopped task with the ID of its replacement.

    Raises:
        OrchError: the operation has ended, the data has moved since the plan, or a task may not be stopped.
    """
    _require_open(transaction, plan, operation_id)
    check_mounting_tasks(transaction, plan)
    for volume in plan.volumes:
        copy = copy_on(transaction, volume, plan.source)
        if _is_outdated(transaction, plan, volume):
            raise FailedPrecondition(plan.what, "its data is now on another node", "repeat the command")
        lock = VolumeLock(operation_id=operation_id, is_new=copy is None or copy.lock.is_new)
        lock.is_import = plan.replaces_data
        lock.backup_time_unix_ms = plan.backup_time_unix_ms
        lock.is_failover = plan.kind == Operation.KIND_FAILOVER
        lock.target_node_id = plan.target if plan.target != plan.source else ""
        copy_changes.lock(transaction, volume, plan.source, lock)
    live = list(filter(task_states.should_run, mounting_tasks(transaction, plan.volumes, plan.source, plan.target)))
    if plan.replaces_data:
        live += rejected_tasks(transaction, plan.volumes, plan.source, transaction.now_unix_ms)
    if plan.kind == Operation.KIND_FAILOVER:
        # A task that has crashed on the failed disk starts on the standby without a restart delay.
        unplaced = unplaced_tasks(transaction, plan.volumes)
        live += [task for task in unplaced if task_states.is_delayed(task, transaction.now_unix_ms)]
    new_ids = {task.id: ids.new() for task in live}
    return [(task, _replace(transaction, task, plan, new_ids)) for task in live]


def release(transaction: Transaction, copy: VolumeCopy) -> None:
    """Unlocks a copy whose operation has ended without a switch, so that its tasks start again."""
    if copy.lock.is_new and copy.state == UNUSED:
        copy_changes.forget(transaction, copy.node_id, [copy.volume])
    else:
        copy_changes.release(transaction, copy.volume, copy.node_id, copy.lock.operation_id)


def _replace(transaction: Transaction, task: Task, plan: Plan, new_ids: dict[str, str]) -> str:
    """Stops a task, and returns the ID of the task that waits in its place."""
    stopped = copy_of(task)
    target = node_name(transaction, plan.target)
    stopped.desired_state = task_states.SHUTDOWN
    task_states.set_message(stopped, f"volume {', '.join(plan.volumes)} is being written to {target}")
    service = transaction.get(Service, task.service_id)
    if service and task_states.is_serving(task) and has_polling_proxy(service.spec.annotations.labels):
        # Waiting for the proxy helps only if another task can take the requests.
        serving = filter(task_states.is_serving, transaction.find(Task, service_id=service.id))
        stopped.awaits_proxy = any(other.node_id not in (plan.source, plan.target) for other in serving)
    transaction.update(stopped)
    if service is None:
        return ""
    # The same revision runs again, even if an update is paused halfway.
    revision = copy_of(service)
    revision.spec_version = task.spec_version
    revision.spec.task.CopyFrom(task.spec)
    if task.spec_version != service.spec_version:
        revision.spec.endpoint.CopyFrom(task.endpoint.spec)  # The new task waits for the ports in it.
    if not _keeps_placement(transaction, task, service, plan.target):
        revision.spec.task.placement.CopyFrom(service.spec.task.placement)
    new = task_states.new_task(revision, slot_of(task), task_id=new_ids[task.id], now_ms=transaction.now_unix_ms)
    new.target_task_id = new_ids.get(task.target_task_id, task.target_task_id)
    task_states.set_port_wait(new, revision, [task], is_restart=True)
    if is_standalone(new):
        task_states.pin_to_files(new, [task])
        carry_over(task, new, is_restart=False)
    new.desired_state = task_states.READY
    new.is_provisional = job_starts.has_limited_attempts(new)
    new.expected_volumes.update(dict.fromkeys(plan.volumes, 0))  # even with `x-orch.volume: any`
    transaction.create(anonymous.with_replica_volumes(transaction, new))
    return new.id


def prepare_switch(transaction: Transaction, plan: Plan, operation_id: str) -> None:
    """Records what the target's copies will be if the node replaces them and the switch never follows.

    Raises:
        OrchError: the lock has been lost, or a copy on the target must be kept.
    """
    _advance(transaction, plan, operation_id, Operation.PHASE_SWITCHING)
    check_replaceable(transaction, plan)
    for volume in plan.volumes:
        copy_changes.record_created(transaction, volume, plan.target, has_data=plan.source == plan.target)
        copy = copy_on(transaction, volume, plan.target)
        if copy is None or plan.source == plan.target:
            continue
        is_in_use = copy.state == CURRENT and copy.replicas
        if not is_in_use:
            edited = transaction.edit(VolumeCopy, copy.id)
            has_own_data = copy.state == CURRENT or (volume in plan.kept and copy.state != STALE)
            edited.state = DIVERGED if has_own_data else STALE
            edited.ClearField("replicas")
            transaction.update(edited)


def switch(
    transaction: Transaction,
    plan: Plan,
    operation_id: str,
    *,
    is_source_empty: bool = False,
    forms: Mapping[str, bool] = frozendict(),
) -> None:
    """Makes the target's copies current, unlocks them, and records that the operation has succeeded.

    If the new data has not come from the source, the source's copy is marked as diverged, unless `is_source_empty`.
    `forms` tells for each volume whether the new data is a subvolume.

    Raises:
        OrchError: the lock has been lost.
    """
    _advance(transaction, plan, operation_id, Operation.PHASE_SUCCEEDED)
    leave_anonymous_volumes(transaction, plan.volumes, plan.source, plan.target)
    copy_changes.forget(transaction, plan.source, plan.absent)
    for name in filter(None, plan.kept.values()):
        copy_changes.record_found(transaction, plan.target, LocalVolume(name=name, stale_below=1))
    for volume in plan.volumes:
        copy_changes.record_restored(
            transaction,
            volume,
            plan.target,
            replaces=[plan.source],
            is_contained=is_source_empty or not plan.replaces_data,
            is_subvolume=forms.get(volume),
        )
    for volume in plan.subvolumes:
        _record_subvolume(transaction, plan, volume)
    if plan.replaces_data:
        records.make_due(transaction, map(repository_of, plan.volumes))
    _clear_unschedulable(transaction, plan)


def _keeps_placement(transaction: Transaction, task: Task, service: Service, target_id: str) -> bool:
    """Returns whether a stopped task's replacement keeps its placement, instead of getting its service's latest."""
    if waits_for_data(service):
        return True
    target = transaction.get(Node, target_id) or Node()
    is_excluded = bool(first_violated(constraints_of(service.spec.task), target))
    return has_fallback(service) and (is_excluded or task.spec_version == service.previous.spec_version)


def _clear_unschedulable(transaction: Transaction, plan: Plan) -> None:
    """Clears `unschedulable` of the tasks. The scheduler sets it again for those that the switch has not helped."""
    for task in unplaced_tasks(transaction, plan.volumes):
        if not transaction.has_room():
            return
        edited = copy_of(task)
        edited.status.unschedulable = False
        transaction.update(edited)


def _record_subvolume(transaction: Transaction, plan: Plan, volume: str) -> None:
    """Completes the record of a new copy that comes from a snapshot."""
    copy = copy_of(copy_on(transaction, volume, plan.target) or VolumeCopy())
    if plan.last_snapshot and policies_of(transaction, volume).standby_ms:
        copy.standby.CopyFrom(plan.last_snapshot)
        copy.standby.node_id = plan.source
    transaction.update(copy)


def _is_outdated(transaction: Transaction, plan: Plan, volume: str) -> bool:
    """Returns whether another node has got the data since a plan was made, for example during an upload."""
    states = {copy.node_id: copy.state for copy in volume_copies.copies_of(transaction, volume)}
    if plan.kind == Operation.KIND_FAILOVER:
        standby = (copy_on(transaction, volume, plan.source) or VolumeCopy()).standby
        if (standby.node_id, standby.snapshot_id) != (plan.target, plan.snapshot_id):
            return True
    if plan.source != plan.target:
        has_ended_loss = plan.replaces_data and plan.source not in states and CURRENT in states.values()
        return has_ended_loss or states.get(plan.source) in REPLACED
    return states.get(plan.source) != CURRENT and CURRENT in states.values()


def _require_open(transaction: Transaction, plan: Plan, operation_id: str) -> None:
    if not is_open(transaction.get(Operation, operation_id) or Operation()):
        raise FailedPrecondition(plan.what, "the leader has changed", "repeat the command")


def _advance(transaction: Transaction, plan: Plan, operation_id: str, phase: Operation.Phase.ValueType) -> None:
    """Records an operation's next phase, after checking that it still has its locks and its target."""
    _require_open(transaction, plan, operation_id)
    copies = [copy_on(transaction, volume, plan.source) for volume in plan.volumes]
    if not all(copy and copy.lock.operation_id == operation_id for copy in copies):
        raise FailedPrecondition(plan.what, "the volume or its node has been removed", "see orch volume ls")
    if transaction.get(Node, plan.target) is None:
        raise FailedPrecondition(plan.what, "the target node has been removed", "choose another node")
    operation = transaction.edit(Operation, operation_id)
    operation.phase = phase
    transaction.update(operation)

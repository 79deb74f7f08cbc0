"""The schema migration steps for the rollouts and rollbacks that 0.2.0 has stored."""

from typing import Final

from orch_manager.releases.revisions import mark_previous_rolled_back
from orch_manager.releases.stack_releases import note_rollback
from orch_manager.store.transaction import Transaction
from orch_model.services.releases import is_rollback
from orch_model.services.rollouts import RolloutEvent, pause_update, set_wait, transition
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import RolloutUpdate, Service, Stack

_OLD_FIELDS: Final = (
    "old_update_status",
    "old_rollout_phase",
    "old_evaluation",
    "old_wait",
    "old_rolls_with_pod",
    "old_is_skipped",
)
_ROLLBACKS: Final = (
    types.UPDATE_STATE_ROLLBACK_STARTED,
    types.UPDATE_STATE_ROLLBACK_PAUSED,
    types.UPDATE_STATE_ROLLBACK_COMPLETED,
)
_PAUSED: Final = (types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_PAUSED)
_COMPLETED: Final = (types.UPDATE_STATE_COMPLETED, types.UPDATE_STATE_ROLLBACK_COMPLETED)


def migrate_rollouts(transaction: Transaction) -> None:
    """Moves the rollout of every service into `Service.rollout`. An unfinished rollout continues where it was."""
    for service in transaction.all(Service):
        if any(field.name in _OLD_FIELDS for field, _ in service.ListFields()):
            edited = transaction.edit(Service, service.id)
            _migrate_rollout(edited)
            transaction.update(edited)


def mark_undone_releases(transaction: Transaction) -> None:
    """Marks the releases that rollbacks have undone, which 0.2.0 did not record."""
    for stack in transaction.all(Stack):
        edited = transaction.edit(Stack, stack.id)
        releases = [edited.current, *edited.history]
        for index in reversed(range(len(edited.history))):
            if is_rollback(releases[index]):
                note_rollback(releases[index], releases[index + 1 :])
        if edited != stack:
            transaction.update(edited)


def _migrate_rollout(service: Service) -> None:
    rollout = service.rollout
    rollout.phase = service.old_rollout_phase
    rollout.rolls_with_pod = service.old_rolls_with_pod
    rollout.is_skipped = service.old_is_skipped
    if service.HasField("old_evaluation"):
        rollout.evaluation.CopyFrom(service.old_evaluation)
    if service.old_update_status.state:
        rollout.update.CopyFrom(_as_update(service.old_update_status))
    if service.old_update_status.state in _ROLLBACKS or service.old_update_status.restores_release:
        mark_previous_rolled_back(service)
    # 0.2.0 stored a pause both in the update's state and in the phase, which could lag behind.
    if service.old_update_status.state in _PAUSED:
        pause_update(service, rollout.update.message)
    else:
        transition(service, RolloutEvent.RESUMED)
    set_wait(service, service.old_wait if service.HasField("old_wait") else None)
    for name in _OLD_FIELDS:
        service.ClearField(name)


def _as_update(status: types.UpdateStatus) -> RolloutUpdate:
    return RolloutUpdate(
        kind=RolloutUpdate.KIND_ROLLBACK if status.state in _ROLLBACKS else RolloutUpdate.KIND_UPDATE,
        started_at_unix_ms=status.started_at_unix_ms,
        # 0.2.0 kept the completion time of an earlier update when a rollback began.
        completed_at_unix_ms=max(1, status.completed_at_unix_ms) if status.state in _COMPLETED else 0,
        # The message of a waiting canary names a command that has been renamed.
        message=status.message.replace("orch service promote", "orch rollout promote"),
        canary=status.canary,
        paused_by=status.paused_by,
        unplaced_before=status.unplaced_before,
        is_automatic_rollback=status.is_automatic_rollback,
        restores_release=status.restores_release,
    )

"""From schema 2 to 3: moves each service's rollout into one record, and marks what rollbacks have undone."""

from collections.abc import Sequence
from typing import Final

from orch_manager.store.tables import State
from orch_manager.upgrade.steps.old_fields_pb2 import OldService, UpdateStatus
from orch_manager.upgrade.steps.shared import is_only_tuned, is_same_program, view
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import RolloutPhase, RolloutUpdate, Service, Stack, StackRelease

_ROLLBACKS: Final = (
    types.UPDATE_STATE_ROLLBACK_STARTED,
    types.UPDATE_STATE_ROLLBACK_PAUSED,
    types.UPDATE_STATE_ROLLBACK_COMPLETED,
)
_PAUSED: Final = (types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_PAUSED)
_COMPLETED: Final = (types.UPDATE_STATE_COMPLETED, types.UPDATE_STATE_ROLLBACK_COMPLETED)


def move_rollouts(state: State) -> None:
    """Moves the rollout of every service into `Service.rollout`. An unfinished rollout continues where it was."""
    for service in state.all(Service):
        old, rollout = view(OldService, service), service.rollout
        rollout.phase = _phase(old)
        rollout.rolls_with_pod = old.rolls_with_pod
        rollout.is_skipped = old.is_skipped
        if old.HasField("evaluation"):
            rollout.evaluation.CopyFrom(old.evaluation)
        if old.HasField("wait"):
            rollout.wait.CopyFrom(old.wait)
        if old.update_status.state:
            rollout.update.CopyFrom(_as_update(old.update_status))
        was_rolled_back = old.update_status.state in _ROLLBACKS or old.update_status.restores_release
        if was_rolled_back and service.previous.phase == objects.ROLLOUT_PHASE_SUCCEEDED:
            service.previous.phase = objects.ROLLOUT_PHASE_ROLLED_BACK


def _phase(old: OldService) -> RolloutPhase.ValueType:
    # Schema 2 has a pause both in the update's state and in the phase, which may lag behind.
    if old.update_status.state in _PAUSED:
        return objects.ROLLOUT_PHASE_PAUSED
    if old.phase not in (objects.ROLLOUT_PHASE_IN_PROGRESS, objects.ROLLOUT_PHASE_PAUSED):
        return old.phase
    if old.HasField("wait"):
        return objects.ROLLOUT_PHASE_WAITING
    is_rolling_back = old.update_status.state == types.UPDATE_STATE_ROLLBACK_STARTED
    return objects.ROLLOUT_PHASE_ROLLING_BACK if is_rolling_back else objects.ROLLOUT_PHASE_IN_PROGRESS


def _as_update(status: UpdateStatus) -> RolloutUpdate:
    return RolloutUpdate(
        kind=RolloutUpdate.KIND_ROLLBACK if status.state in _ROLLBACKS else RolloutUpdate.KIND_UPDATE,
        started_at_unix_ms=status.started_at_unix_ms,
        # A rollback kept the completion time of an earlier update.
        completed_at_unix_ms=max(1, status.completed_at_unix_ms) if status.state in _COMPLETED else 0,
        # The message of a waiting canary names a command that has been renamed.
        message=status.message.replace("orch service promote", "orch rollout promote"),
        canary=status.canary,
        paused_by=status.paused_by,
        unplaced_before=status.unplaced_before,
        is_automatic_rollback=status.is_automatic_rollback,
        restores_release=status.restores_release,
    )


def mark_undone_releases(state: State) -> None:
    """Marks the releases that rollbacks have undone, so that the next rollback does not return to one of them."""
    for stack in state.all(Stack):
        releases = [stack.current, *stack.history]
        for index in reversed(range(len(stack.history))):
            if releases[index].restored_release or releases[index].is_service_rollback:
                _mark_undone(releases[index], releases[index + 1 :])


def _mark_undone(rollback: StackRelease, earlier: Sequence[StackRelease]) -> None:
    """Marks what one rollback has undone among the `earlier` releases, which are newest first."""
    by_name = [{spec.annotations.name: spec for spec in release.spec.services} for release in earlier]
    for spec in rollback.spec.services:
        name = spec.annotations.name
        abandoned = by_name[0].get(name, spec)
        if is_only_tuned(abandoned, spec):
            continue
        # A rollback that keeps the tasks has undone a change such as `proxy_protocol`, and not the image.
        is_same_revision = is_only_tuned if is_same_program(abandoned, spec) else is_same_program
        for release, specs in zip(earlier, by_name, strict=True):
            if name in specs and is_same_revision(specs[name], abandoned):
                release.is_undone = True
    for release in earlier:
        if release.number == rollback.restored_release:
            release.is_undone = False  # The user has asked for it.
        elif 0 < rollback.restored_release < release.number and not _has_same_services(release, rollback):
            release.is_undone = True


def _has_same_services(one: StackRelease, other: StackRelease) -> bool:
    return len(one.spec.services) == len(other.spec.services) and all(
        left.annotations.name == right.annotations.name and is_only_tuned(left, right)
        for left, right in zip(one.spec.services, other.spec.services, strict=True)
    )

"""Reads and changes `Service.rollout`, the record of how far the latest change to a service has come. No I/O.

A rollout has one phase, which changes only through `TRANSITIONS`. If the change replaces existing tasks, the rollout
also has an *update*, which is either a rolling update or a rollback. See docs/decisions/0114-one-rollout-record.md.

The functions that return None change the service that they are given, so pass them a copy of a stored service.
"""

import enum
from typing import Final, NamedTuple

from orch_proto.objects_pb2 import ROLLOUT_PHASE_CANARY as CANARY
from orch_proto.objects_pb2 import ROLLOUT_PHASE_FAILED as FAILED
from orch_proto.objects_pb2 import ROLLOUT_PHASE_IN_PROGRESS as IN_PROGRESS
from orch_proto.objects_pb2 import ROLLOUT_PHASE_MONITORING as MONITORING
from orch_proto.objects_pb2 import ROLLOUT_PHASE_PAUSED as PAUSED
from orch_proto.objects_pb2 import ROLLOUT_PHASE_ROLLING_BACK as ROLLING_BACK
from orch_proto.objects_pb2 import ROLLOUT_PHASE_SUCCEEDED as SUCCEEDED
from orch_proto.objects_pb2 import ROLLOUT_PHASE_WAITING as WAITING
from orch_proto.objects_pb2 import RolloutPhase, RolloutUpdate, Service, Wait
from orch_proto.types_pb2 import CANARY_STAGE_NONE, CanaryStage, UpdateState


class RolloutEvent(enum.Enum):
    """Something that can move a rollout to another phase."""

    #: The service has changed, or it is no longer known whether the service works.
    RESTARTED = enum.auto()
    #: A task needs more time or a node. Autoscaling and drains cause this too, so it does not change an earlier
    #: result.
    TASK_STARTING = enum.auto()
    #: A task has crashed, but its replacement may still work.
    TASK_CRASHED = enum.auto()
    #: All canaries work.
    CANARIES_PROVEN = enum.auto()
    #: All new tasks work, but the update has not completed yet.
    TASKS_PROVEN = enum.auto()
    SUCCEEDED = enum.auto()
    FAILED = enum.auto()
    #: A user or the failure action has paused the update.
    PAUSED = enum.auto()
    #: The paused update continues, or is replaced or dropped.
    RESUMED = enum.auto()


class Transition(NamedTuple):
    """The effect of one `RolloutEvent`."""

    #: The phases in which the event has an effect. In any other phase, the rollout stays as it is.
    sources: frozenset[RolloutPhase.ValueType]
    #: The next phase. `next_phase` replaces IN_PROGRESS with WAITING or ROLLING_BACK where that is more precise.
    target: RolloutPhase.ValueType


#: The phases in which a rollout has no result yet.
UNDECIDED: Final = frozenset({WAITING, IN_PROGRESS, ROLLING_BACK})
_NOT_PAUSED: Final = UNDECIDED | {CANARY, MONITORING, SUCCEEDED, FAILED}

#: All transitions of a rollout. A paused rollout stays paused until it is resumed. A failed rollout stays failed while
#: its tasks keep starting and crashing, and succeeds if they work in the end.
TRANSITIONS: Final = {
    RolloutEvent.RESTARTED: Transition(_NOT_PAUSED, IN_PROGRESS),
    RolloutEvent.TASK_STARTING: Transition(UNDECIDED | {MONITORING}, IN_PROGRESS),
    RolloutEvent.TASK_CRASHED: Transition(_NOT_PAUSED - {FAILED}, IN_PROGRESS),
    RolloutEvent.CANARIES_PROVEN: Transition(_NOT_PAUSED, CANARY),
    RolloutEvent.TASKS_PROVEN: Transition(_NOT_PAUSED, MONITORING),
    RolloutEvent.SUCCEEDED: Transition(_NOT_PAUSED, SUCCEEDED),
    RolloutEvent.FAILED: Transition(_NOT_PAUSED, FAILED),
    RolloutEvent.PAUSED: Transition(_NOT_PAUSED, PAUSED),
    RolloutEvent.RESUMED: Transition(frozenset({PAUSED}), IN_PROGRESS),
}


def next_phase(service: Service, event: RolloutEvent) -> RolloutPhase.ValueType:
    """Returns the phase that a service's rollout has after an event."""
    sources, target = TRANSITIONS[event]
    if service.rollout.phase not in sources:
        return service.rollout.phase
    if target != IN_PROGRESS:
        return target
    if service.rollout.HasField("wait"):
        return WAITING
    return ROLLING_BACK if has_unfinished_update(service) and was_rolled_back(service) else IN_PROGRESS


def transition(service: Service, event: RolloutEvent) -> None:
    """Moves a service's rollout to the phase that follows an event."""
    service.rollout.phase = next_phase(service, event)


# ---- reading a rollout ---------------------------------------------------------------------------------


def is_undecided(service: Service) -> bool:
    """Returns whether a service's rollout has no result yet, because it is waiting, in progress or rolling back."""
    return service.rollout.phase in UNDECIDED


def release_phase(service: Service) -> RolloutPhase.ValueType:
    """Returns the phase that a service contributes to its stack's release, which has only one undecided phase."""
    return IN_PROGRESS if is_undecided(service) else service.rollout.phase


def has_unfinished_update(service: Service) -> bool:
    """Returns whether a service has an update or rollback that is running or paused."""
    update = service.rollout.update
    return update.kind != RolloutUpdate.KIND_NONE and not update.completed_at_unix_ms


def has_paused_update(service: Service) -> bool:
    """Returns whether a service's update or rollback is paused."""
    return service.rollout.phase == PAUSED


def has_running_update(service: Service) -> bool:
    """Returns whether a service has an update or rollback that is neither paused nor completed."""
    return has_unfinished_update(service) and not has_paused_update(service)


def is_rolling_forward(service: Service) -> bool:
    """Returns whether a service has a running update that is not a rollback."""
    return has_running_update(service) and not was_rolled_back(service)


def was_rolled_back(service: Service) -> bool:
    """Returns whether a service's last update is a rollback, which may be running, paused or completed."""
    return service.rollout.update.kind == RolloutUpdate.KIND_ROLLBACK


def update_state(service: Service) -> UpdateState.ValueType:
    """Returns the state that Swarm reports for a service's update, or `UPDATE_STATE_UNSPECIFIED` if it has none."""
    if service.rollout.update.kind == RolloutUpdate.KIND_NONE:
        return UpdateState.UPDATE_STATE_UNSPECIFIED
    is_rollback = was_rolled_back(service)
    if service.rollout.update.completed_at_unix_ms:
        return UpdateState.UPDATE_STATE_ROLLBACK_COMPLETED if is_rollback else UpdateState.UPDATE_STATE_COMPLETED
    if has_paused_update(service):
        return UpdateState.UPDATE_STATE_ROLLBACK_PAUSED if is_rollback else UpdateState.UPDATE_STATE_PAUSED
    return UpdateState.UPDATE_STATE_ROLLBACK_STARTED if is_rollback else UpdateState.UPDATE_STATE_UPDATING


# ---- changing a rollout --------------------------------------------------------------------------------


def set_wait(service: Service, wait: Wait | None) -> None:
    """Makes a service's rollout wait, or ends its wait if `wait` is None."""
    if wait is None:
        service.rollout.ClearField("wait")
    else:
        service.rollout.wait.CopyFrom(wait)
    _refresh_phase(service)


def start_update(
    service: Service, message: str, now_ms: int, canary: CanaryStage.ValueType = CANARY_STAGE_NONE
) -> None:
    """Starts a rolling update, which replaces any earlier update or rollback, even a paused one."""
    service.rollout.update.CopyFrom(
        RolloutUpdate(kind=RolloutUpdate.KIND_UPDATE, started_at_unix_ms=now_ms, message=message, canary=canary)
    )
    resume_update(service)


def start_rollback(service: Service, message: str, now_ms: int) -> None:
    """Turns a service's update into a rollback, or starts a rollback if it has no update.

    The caller restores the spec. The canary stage and the number of replicas without a node are kept, because they
    apply to the rollback too.
    """
    update = service.rollout.update
    update.kind = RolloutUpdate.KIND_ROLLBACK
    update.started_at_unix_ms = now_ms
    update.completed_at_unix_ms = 0
    update.message = message
    resume_update(service)


def pause_update(service: Service, message: str) -> None:
    """Pauses a service's running update or rollback. `message` says why."""
    service.rollout.update.message = message
    transition(service, RolloutEvent.PAUSED)


def resume_update(service: Service) -> None:
    """Lets a service's update or rollback continue, if it is paused."""
    service.rollout.update.ClearField("paused_by")
    transition(service, RolloutEvent.RESUMED)
    _refresh_phase(service)


def complete_update(service: Service, message: str, now_ms: int) -> None:
    """Marks a service's update or rollback as completed. The next evaluation of its tasks decides the phase."""
    update = service.rollout.update
    update.completed_at_unix_ms = now_ms
    update.message = message
    update.ClearField("canary")
    resume_update(service)


def forget_update(service: Service) -> None:
    """Removes the record of a service's last update or rollback, even if that is unfinished."""
    service.rollout.ClearField("update")
    transition(service, RolloutEvent.RESUMED)
    _refresh_phase(service)


def copy_update(main: Service, sidecar: Service) -> None:
    """Gives a sidecar the update of its pod's main service, so that both pause, resume and complete together."""
    if not main.rollout.HasField("update"):
        forget_update(sidecar)
        return
    sidecar.rollout.update.CopyFrom(main.rollout.update)
    transition(sidecar, RolloutEvent.PAUSED if has_paused_update(main) else RolloutEvent.RESUMED)
    _refresh_phase(sidecar)


def _refresh_phase(service: Service) -> None:
    """Chooses among the three undecided phases again, after a rollout's wait or update has changed."""
    if is_undecided(service):
        transition(service, RolloutEvent.RESTARTED)

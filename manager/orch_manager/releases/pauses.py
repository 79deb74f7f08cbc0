"""Implements `orch rollout pause` and `orch rollout resume`. No I/O."""

from orch_manager.store.schema import copy_of
from orch_model.enums import enum_word
from orch_model.services.canary import has_canary
from orch_model.services.rollout_status import start_evaluation
from orch_model.services.rollouts import (
    has_paused_update,
    has_running_update,
    has_unfinished_update,
    pause_update,
    resume_update,
    update_state,
    was_rolled_back,
)
from orch_proto.control_pb2 import FieldChange
from orch_proto.objects_pb2 import Service
from orch_proto.types_pb2 import CanaryStage, UpdateState
from orch_rpc.errors import FailedPrecondition


def with_update_paused(service: Service, author: str, what: str) -> Service:
    """Returns a copy of a service whose update or rollback is paused, so that it replaces no further tasks.

    Args:
        service: The stored service.
        author: The name of the user who pauses it.
        what: The first part of an error message, which says what has failed.

    Raises:
        FailedPrecondition: the service has no running or paused update.
    """
    _require_unfinished(service, what)
    edited = copy_of(service)
    if has_running_update(service):
        noun = "rollback" if was_rolled_back(service) else "update"
        pause_update(edited, f"{noun} paused by {author}")
    elif not service.rollout.update.paused_by:
        edited.rollout.update.message += f"; then paused by {author}"
    edited.rollout.update.paused_by = author
    return edited


def with_update_running(service: Service, now_ms: int, what: str) -> Service:
    """Returns a copy of a service whose update or rollback is running. It is resumed if it was paused.

    Raises:
        FailedPrecondition: the service has no running or paused update. The message starts with `what`.
    """
    _require_unfinished(service, what)
    return with_update_resumed(service, now_ms)[0] if has_paused_update(service) else copy_of(service)


def _require_unfinished(service: Service, what: str) -> None:
    if not has_unfinished_update(service):
        raise FailedPrecondition(what, "no update or rollback of it is in progress or paused")


def with_update_resumed(service: Service, now_ms: int) -> tuple[Service, FieldChange]:
    """Returns a copy of a service whose paused update is resumed, and the change to show in a deploy's plan.

    Failures from before the pause no longer count, as with `docker service update`.
    """
    edited = copy_of(service)
    start_evaluation(edited, now_ms)
    resume_update(edited)
    update = edited.rollout.update
    update.started_at_unix_ms = now_ms
    update.message = "update resumed"
    update.is_automatic_rollback = False  # The rollback now continues at a user's request.
    if has_canary(service):
        update.canary = CanaryStage.CANARY_STAGE_STARTING
    old = enum_word(UpdateState, update_state(service))
    return edited, FieldChange(path="update", old_value=old, new_value="resumed")

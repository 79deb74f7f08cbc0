"""Pauses and resumes a rollout."""

from __future__ import annotations

from typing import Final

from orch_manager.store.schema import copy_of
from orch_model.enums import enum_word
from orch_model.services.canary import has_canary
from orch_model.services.releases import PAUSED, ROLLING, UNFINISHED
from orch_model.services.rollout_status import start_evaluation
from orch_proto.control_pb2 import FieldChange
from orch_proto.objects_pb2 import Service
from orch_proto.types_pb2 import CanaryStage, UpdateState, UpdateStatus
from orch_rpc.errors import FailedPrecondition

_RESUMED: Final = {
    UpdateState.UPDATE_STATE_PAUSED: UpdateState.UPDATE_STATE_UPDATING,
    UpdateState.UPDATE_STATE_ROLLBACK_PAUSED: UpdateState.UPDATE_STATE_ROLLBACK_STARTED,
}
_PAUSED: Final = {rolling: paused for paused, rolling in _RESUMED.items()}


def with_update_paused(service: Service, author: str, what: str) -> Service:
    """Returns a copy of a service whose update or rollback begins with no further slot.

    Raises:
        FailedPrecondition: nothing is in progress.
    """
    _require_unfinished(service, what)
    edited = copy_of(service)
    status = service.update_status
    if status.state in ROLLING:
        edited.update_status.state = _PAUSED[status.state]
        noun = "update" if status.state == UpdateState.UPDATE_STATE_UPDATING else "rollback"
        edited.update_status.message = f"{noun} paused by {author}"
    elif not status.paused_by:
        edited.update_status.message += f"; then paused by {author}"
    edited.update_status.paused_by = author
    return edited


def with_update_running(service: Service, now_ms: int, what: str) -> Service:
    """Returns a copy of a service whose update or rollback continues. Raises like `with_update_paused`."""
    _require_unfinished(service, what)
    return with_update_resumed(service, now_ms)[0] if service.update_status.state in PAUSED else copy_of(service)


def _require_unfinished(service: Service, what: str) -> None:
    if service.update_status.state not in UNFINISHED:
        raise FailedPrecondition(what, "no update or rollback of it is in progress or paused")


def with_update_resumed(service: Service, now_ms: int) -> tuple[Service, FieldChange]:
    """Returns a copy of a service whose paused update resumes, and the change to report.

    Earlier failures no longer count, as with `docker service update`.
    """
    edited = copy_of(service)
    start_evaluation(edited, now_ms)
    state = service.update_status.state
    edited.update_status.CopyFrom(
        UpdateStatus(state=_RESUMED[state], started_at_unix_ms=now_ms, message="update resumed")
    )
    edited.update_status.restores_release = service.update_status.restores_release
    edited.update_status.unplaced_before = service.update_status.unplaced_before
    edited.update_status.canary = (
        CanaryStage.CANARY_STAGE_STARTING if has_canary(service) else service.update_status.canary
    )
    old = enum_word(UpdateState, state)
    return edited, FieldChange(path="update", old_value=old, new_value="resumed")

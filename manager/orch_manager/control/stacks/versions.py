"""Computes how a new spec changes a service's version, rollback target and update status."""

from __future__ import annotations

from typing import Final

from orch_manager.control_loops.orchestrator import jobs
from orch_manager.control_loops.orchestrator.dependencies import start_waiting
from orch_manager.control_loops.orchestrator.rolling_update import PAUSED, UNFINISHED
from orch_manager.state import task_states
from orch_manager.store.schema import copy_of
from orch_model.enums import enum_word
from orch_model.services.modes import is_job, is_standalone
from orch_proto.control_pb2 import FieldChange
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import UpdateState, UpdateStatus

_RESUMED: Final = {
    UpdateState.UPDATE_STATE_PAUSED: UpdateState.UPDATE_STATE_UPDATING,
    UpdateState.UPDATE_STATE_ROLLBACK_PAUSED: UpdateState.UPDATE_STATE_ROLLBACK_STARTED,
}


def with_new_spec(service: Service, spec: ServiceSpec, now_ms: int) -> tuple[Service, bool]:
    """Returns a copy of a service with another spec, and whether a rolling update begins."""
    if is_job(service):
        return jobs.with_new_run(service, spec, now_ms), True
    edited = copy_of(service)
    if is_standalone(service):
        edited.spec.CopyFrom(spec)
        edited.spec_version += spec.task.force_update != service.spec.task.force_update
        return edited, False
    state = service.update_status.state
    has_previous = service.HasField("previous_spec")
    new_tasks = task_states.needs_new_tasks(service.spec, spec)
    rolls = new_tasks or service.spec.task.placement != spec.task.placement
    is_reverting = new_tasks and has_previous and not task_states.needs_new_tasks(service.previous_spec, spec)
    edited.highest_spec_version = max(service.spec_version, service.previous_spec_version, service.highest_spec_version)
    if is_reverting:
        edited.spec_version = service.previous_spec_version  # slots that still run that version keep their tasks
    elif new_tasks:
        edited.spec_version = edited.highest_spec_version = edited.highest_spec_version + 1
    if rolls:
        # A version that still waits for other services has never run, so a rollback must not return to it.
        becomes_previous = is_reverting or not service.waits_for or not has_previous
        edited.update_status.CopyFrom(
            UpdateStatus(
                state=UpdateState.UPDATE_STATE_UPDATING, started_at_unix_ms=now_ms, message="update in progress"
            )
        )
    else:
        # An in-place change becomes part of an unfinished update, which must still be able to roll back.
        becomes_previous = spec != service.spec and state not in UNFINISHED and not service.waits_for
        if becomes_previous:
            edited.ClearField("update_status")
        elif state in PAUSED:
            edited, _ = with_update_resumed(edited, now_ms)
    if becomes_previous:
        edited.previous_spec.CopyFrom(service.spec)
        edited.previous_spec_version = service.spec_version
    edited.spec.CopyFrom(spec)
    edited.ClearField("global_nodes")  # recounted, because the constraints may have changed
    if is_reverting and service.waits_for:
        edited.waits_for = ""  # the desired version is already running
    elif (new_tasks and not task_states.only_limits_differ(service.spec, spec)) or service.waits_for:
        start_waiting(edited, now_ms)
    return edited, rolls


def with_update_resumed(service: Service, now_ms: int) -> tuple[Service, FieldChange]:
    """Returns a copy of a service whose paused update resumes, and the change to report.

    Earlier failures no longer count, as with `docker service update`.
    """
    edited = copy_of(service)
    state = service.update_status.state
    edited.update_status.CopyFrom(
        UpdateStatus(state=_RESUMED[state], started_at_unix_ms=now_ms, message="update resumed")
    )
    old = enum_word(UpdateState, state)
    return edited, FieldChange(path="update", old_value=old, new_value="resumed")


def rollback_spec(service: Service) -> ServiceSpec:
    """Returns the previous spec. The current replica count is kept unless it is the only difference."""
    spec = ServiceSpec()
    spec.CopyFrom(service.previous_spec)
    spec.mode.CopyFrom(service.spec.mode)
    if spec == service.spec:
        spec.mode.CopyFrom(service.previous_spec.mode)
    return spec

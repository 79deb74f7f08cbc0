"""Computes how a new spec changes a service's version, rollback target and update status."""

from __future__ import annotations

from typing import Final

from orch_manager.control_loops.orchestrator import schedules
from orch_manager.control_loops.orchestrator.dependencies import start_waiting
from orch_manager.releases.promotion import with_canary_promoted
from orch_manager.state.objects import copy_spec
from orch_manager.state.routes import drop_what_needs_routes, note_last_route
from orch_manager.store.schema import copy_of
from orch_model.enums import enum_word
from orch_model.ingress.syntax import route_name
from orch_model.services import effects
from orch_model.services.canary import has_canary
from orch_model.services.modes import is_job, is_standalone
from orch_model.services.releases import PAUSED, ROLLING, UNFINISHED, can_roll_back, is_paused_by_failure, spec_has_run
from orch_model.services.verdict import start_trial, start_trial_of_count
from orch_proto.control_pb2 import FieldChange
from orch_proto.objects_pb2 import CAUSE_RESTARTING, RELEASE_OUTCOME_FAILED, RELEASE_OUTCOME_PAUSED, Service
from orch_proto.options_pb2 import EFFECT_MOVES, EFFECT_REROUTES
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import CanaryStage, UpdateState, UpdateStatus
from orch_rpc.errors import FailedPrecondition

_CARRIED_OVER: Final = effects.SETTINGS | {EFFECT_REROUTES}
_RESUMED: Final = {
    UpdateState.UPDATE_STATE_PAUSED: UpdateState.UPDATE_STATE_UPDATING,
    UpdateState.UPDATE_STATE_ROLLBACK_PAUSED: UpdateState.UPDATE_STATE_ROLLBACK_STARTED,
}


def with_new_spec(service: Service, spec: ServiceSpec, now_ms: int, *, is_rollback: bool = False) -> Service:
    """Returns a copy of a service with another spec."""
    edited = copy_of(service)
    spec = _without_canary_restarts(spec, service)
    edited.spec.CopyFrom(spec)
    note_last_route(edited, service, now_ms)
    edited.idle_since_unix_ms = 0  # only tasks can show that the change works
    if is_standalone(service):
        edited.spec_version += spec.task.force_update != service.spec.task.force_update
        return edited
    _set_rollback_target(edited, service)
    if is_job(service):
        schedules.note_new_spec(edited, service, now_ms)
        return edited
    state = service.update_status.state
    has_previous = service.HasField("previous_spec")
    new_tasks = effects.needs_new_tasks(service.spec, spec)
    rolls = new_tasks or EFFECT_MOVES in effects.lasting_effects(service.spec, spec)
    is_reverting = new_tasks and has_previous and not effects.needs_new_tasks(service.previous_spec, spec)
    edited.highest_spec_version = max(service.spec_version, service.previous_spec_version, service.highest_spec_version)
    if is_reverting:
        edited.spec_version = service.previous_spec_version  # slots that still run that version keep their tasks
    elif new_tasks:
        edited.spec_version = edited.highest_spec_version = edited.highest_spec_version + 1
    if spec.mode != service.spec.mode:
        start_trial_of_count(edited, now_ms)
    if rolls:
        start_trial(edited, now_ms)
        edited.update_status.CopyFrom(
            UpdateStatus(
                state=UpdateState.UPDATE_STATE_UPDATING, started_at_unix_ms=now_ms, message="update in progress"
            )
        )
        edited.update_status.canary = _first_stage(edited, service, is_rollback=is_rollback)
    elif is_paused_by_failure(service):
        # Scaling and labels leave it paused. The same spec again, or other update settings, mean "try again".
        if spec == service.spec or (spec.update, spec.rollback) != (service.spec.update, service.spec.rollback):
            edited, _ = with_update_resumed(edited, now_ms)
    elif spec != service.spec and state not in UNFINISHED and not service.waits_for:
        edited.ClearField("update_status")
    if has_canary(edited) and (is_rollback or not spec.HasField("canary")):
        edited = with_canary_promoted(edited, now_ms)
    edited.ClearField("global_nodes")  # recounted, because the constraints may have changed
    if is_reverting and service.waits_for:
        edited.waits_for = ""  # the desired version is already running
    elif (new_tasks and not effects.only_limits_differ(service.spec, spec)) or service.waits_for:
        start_waiting(edited, now_ms)
    return edited


def _without_canary_restarts(spec: ServiceSpec, service: Service) -> ServiceSpec:
    """Lets a return to the stable version keep its tasks, although the canaries have been restarted."""
    if has_canary(service) and effects.is_same_program(service.previous_spec, spec):
        spec = copy_spec(spec)
        spec.task.force_update = service.previous_spec.task.force_update
    return spec


def _first_stage(edited: Service, service: Service, *, is_rollback: bool) -> CanaryStage.ValueType:
    """Stops the update from `service` to `edited` at canaries if it tries another program than the last that ran."""

    def differs(other: ServiceSpec) -> bool:
        restarted = copy_spec(other)
        restarted.task.force_update = spec.task.force_update
        return effects.needs_new_tasks(restarted, spec) and not effects.only_limits_differ(restarted, spec)

    spec = edited.spec
    if has_canary(service) and edited.spec_version == service.previous_spec_version:
        return CanaryStage.CANARY_STAGE_WITHDRAWN
    if is_rollback or not spec.HasField("canary") or not can_roll_back(edited) or edited.has_run:
        return CanaryStage.CANARY_STAGE_NONE
    is_stopped = spec.mode.HasField("replicated") and not spec.mode.replicated.replicas
    stops = differs(edited.previous_spec) and (has_canary(service) or (differs(service.spec) and not is_stopped))
    return CanaryStage.CANARY_STAGE_STARTING if stops else CanaryStage.CANARY_STAGE_NONE


def with_replicas(service: Service, replicas: int, now_ms: int) -> Service:
    """Returns a copy of a replicated service or job with another number of replicas or completions."""
    edited = copy_of(service)
    if is_job(service):
        edited.spec.mode.replicated_job.total_completions = replicas
        return with_new_spec(service, edited.spec, now_ms)
    edited.idle_since_unix_ms = 0
    if replicas != service.spec.mode.replicated.replicas:
        edited.spec.mode.replicated.replicas = replicas
        edited.scaled = True
        start_trial_of_count(edited, now_ms)
        if edited.HasField("previous_spec"):
            edited.previous_spec.mode.CopyFrom(edited.spec.mode)
    return edited


def _set_rollback_target(edited: Service, service: Service) -> None:
    """Keeps the last spec that ran as the previous one of `edited`, which already has its new spec."""
    old, new, previous = service.spec, edited.spec, service.previous_spec
    is_release = not effects.is_same_program(old, new)
    edited.scaled = service.scaled if new.mode == old.mode else not is_release
    has_run, has_target = spec_has_run(service), can_roll_back(service)
    if is_release:
        is_returning = has_target and not has_run and effects.is_same_program(previous, new)
        edited.has_run = is_returning
        becomes_previous = has_run or is_returning or not service.HasField("previous_spec")
        # The first spec of a service has no update to finish. It counts unless it is known to have failed.
        has_failed = service.outcome in (RELEASE_OUTCOME_FAILED, RELEASE_OUTCOME_PAUSED)
        has_failed |= service.trial.cause == CAUSE_RESTARTING
        never_ran = is_returning or (has_failed and not has_run)
    elif _is_rollback_step(old, new) and has_run and service.update_status.state not in UNFINISHED:
        # A change in place can break a service too. Undoing it must not bring back an older program.
        becomes_previous, never_ran = True, False
    elif service.HasField("previous_spec") and _is_rollback_step(previous, old):
        if has_run:  # otherwise the change is part of the unfinished update
            _carry_over(old, new, edited.previous_spec)
        return
    else:
        # There is no earlier program, so a rollback may as well undo this change.
        becomes_previous = new != old and new.task.force_update == old.task.force_update
        never_ran = False
    if becomes_previous:
        edited.previous_spec.CopyFrom(old)
        edited.previous_spec_version = service.spec_version
        edited.previous_never_ran = never_ran


def _is_rollback_step(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Returns whether two specs differ in more than what `_carry_over` keeps."""
    return bool(effects.lasting_effects(old, new) - _CARRIED_OVER)


def _carry_over(old: ServiceSpec, new: ServiceSpec, target: ServiceSpec) -> None:
    """Repeats a change of settings or routes in the rollback target, so that it stays."""
    for path, effect in effects.changes(old, new).items():
        # Labels and routes are merged entry by entry, because the release may have changed other entries.
        if path == "annotations":
            _carry_over_labels(old, new, target)
        elif path == "endpoint.routes":
            _carry_over_routes(old, new, target)
        elif effect in _CARRIED_OVER:
            effects.copy_field(new, target, path)
    drop_what_needs_routes(target)


def _carry_over_labels(old: ServiceSpec, new: ServiceSpec, target: ServiceSpec) -> None:
    before, after, labels = old.annotations.labels, new.annotations.labels, target.annotations.labels
    labels.update({key: value for key, value in after.items() if before.get(key) != value})
    for key in before.keys() - after.keys():
        labels.pop(key, None)


def _carry_over_routes(old: ServiceSpec, new: ServiceSpec, target: ServiceSpec) -> None:
    """Keeps the target's own port where the release changed it, because that belongs to the program."""
    before, after, routes = (
        {route_name(route): route for route in copy_spec(spec).endpoint.routes} for spec in (old, new, target)
    )
    ports = {route.port: routes[name].port for name, route in before.items() if name in routes and routes[name].port}
    for name, route in after.items():
        if route != before.get(name):
            route.port = route.port and ports.get(route.port, route.port)
            routes[name] = route
    del target.endpoint.routes[:]
    target.endpoint.routes.extend(route for name, route in routes.items() if name in after or name not in before)


def with_update_paused(service: Service, author: str, what: str) -> Service:
    """Returns a copy of a service whose update or rollback begins with no further slot.

    Raises:
        FailedPrecondition: nothing is in progress.
    """
    _require_unfinished(service, what)
    edited, status = copy_of(service), service.update_status
    if status.state in ROLLING:
        edited.update_status.state = next(paused for paused, rolling in _RESUMED.items() if rolling == status.state)
        noun = "update" if status.state == UpdateState.UPDATE_STATE_UPDATING else "rollback"
        edited.update_status.message = f"{noun} paused by {author}"
    edited.update_status.paused_by = author
    return edited


def with_update_running(service: Service, now_ms: int, what: str) -> Service:
    """Returns a copy of a service whose update or rollback goes on. Raises like `with_update_paused`."""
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
    start_trial(edited, now_ms)
    state = service.update_status.state
    edited.update_status.CopyFrom(
        UpdateStatus(state=_RESUMED[state], started_at_unix_ms=now_ms, message="update resumed")
    )
    edited.update_status.unplaced_before = service.update_status.unplaced_before
    edited.update_status.canary = (
        CanaryStage.CANARY_STAGE_STARTING if has_canary(service) else service.update_status.canary
    )
    old = enum_word(UpdateState, state)
    return edited, FieldChange(path="update", old_value=old, new_value="resumed")


def rollback_spec(service: Service) -> ServiceSpec:
    """Returns the previous spec. The current replica count is kept unless it is the only difference."""
    spec = copy_spec(service.previous_spec)
    if effects.is_same_program(spec, service.spec):
        spec.task.force_update = service.spec.task.force_update  # a restart cannot be undone
    spec.mode.CopyFrom(service.spec.mode)
    if spec == service.spec:
        spec.mode.CopyFrom(service.previous_spec.mode)
    return spec

"""Creates the revisions of a service, and decides which earlier revision the service keeps for a rollback.

- A change of the task spec, which is everything that replaces, resizes or moves tasks, creates a new revision.
- If that revision is replaced before it has succeeded, it is dropped, and the service keeps its stable revision.
- A change that applies to the stable revision's running tasks creates a revision that is stable at once.
- Settings and routes create no revision. If they change after a release has succeeded, they survive its rollback.
"""

from copy import deepcopy
from typing import Final

from orch_manager.state.objects import copy_spec
from orch_manager.state.routes import drop_what_needs_routes
from orch_manager.store.schema import copy_of
from orch_model.ingress.syntax import route_name
from orch_model.services import effects
from orch_model.services.modes import desired_tasks, is_stopped
from orch_model.services.pods import pod_revision, sidecar_target
from orch_model.services.revisions import can_roll_back, has_fallback, is_stable, is_waiting
from orch_model.services.rollouts import has_unfinished_update
from orch_model.services.update_defaults import add_inferred, remove_inferred
from orch_proto.objects_pb2 import (
    CAUSE_RESTARTING,
    ROLLOUT_PHASE_FAILED,
    ROLLOUT_PHASE_MONITORING,
    ROLLOUT_PHASE_PAUSED,
    ROLLOUT_PHASE_ROLLED_BACK,
    ROLLOUT_PHASE_SUCCEEDED,
    ROLLOUT_PHASE_SUPERSEDED,
    Revision,
    RolloutPhase,
    Service,
)
from orch_proto.options_pb2 import EFFECT_REROUTES
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import UPDATE_ORDER_START_FIRST, Route

_CARRIED_OVER: Final = effects.SETTINGS | {EFFECT_REROUTES}


def revise(service: Service, spec: ServiceSpec, *, has_predecessor: bool = False) -> Service:
    """Returns a copy of a service that has a new spec, with its revision numbers and previous revision updated.

    `has_predecessor` is explained in `changes.with_new_spec`.
    """
    old = service.spec
    edited = copy_of(service)
    is_new_task_spec = not effects.is_same_task_spec(old, spec)
    if is_new_task_spec and (
        _counts_as_succeeded(service, has_predecessor=has_predecessor) or _interrupts_rollback(service, spec)
    ):
        edited.stable_revision = service.revision
    has_succeeded = is_stable(service) or _is_monitored(service)
    is_settled = has_succeeded and not has_unfinished_update(service)

    if is_new_task_spec and has_fallback(edited) and effects.is_same_task_spec(service.previous.spec, spec):
        return_to_stable(edited)
    elif is_new_task_spec:
        _add_new_revision(edited)
        edited.rollout.ClearField("listening")
        if effects.is_same_task_spec(service.previous.spec, spec):  # a manual rollback
            effects.copy_field(service.previous, edited.rollout, "listening")
    elif _is_rollback_step(old, spec) and is_settled:
        _replace_in_place(edited)
    elif service.HasField("previous") and _is_rollback_step(service.previous.spec, old):
        if has_succeeded:  # otherwise the change is part of the new revision
            _carry_over(old, spec, edited.previous.spec)
    elif spec != old and spec.task.force_update == old.task.force_update:
        # There is no earlier task spec, so a rollback may as well undo this change, as it does in Swarm.
        _replace_in_place(edited)
    edited.spec.CopyFrom(spec)
    if is_new_task_spec and edited.HasField("previous"):
        _infer_for_rollback(edited)
    return edited


def _infer_for_rollback(service: Service) -> None:
    """Renews the inferred settings of an editable service's previous revision, because a rollback follows them.

    A rollback overlaps the same two revisions as the update, so it may start first only if the new spec allows that.
    """
    spec = service.spec
    remove_inferred(service.previous.spec)
    if spec.HasField("inferred") and spec.rollback.order == UPDATE_ORDER_START_FIRST:
        add_inferred(service.previous.spec, qualifies=spec.inferred.qualifies)


def return_to_stable(service: Service) -> None:
    """Abandons the new revision of an editable service. The caller then restores the spec and `spec_version`."""
    stable = deepcopy(service.previous)
    _keep_as_previous(service, ROLLOUT_PHASE_SUPERSEDED)
    service.revision = service.stable_revision
    effects.copy_field(stable, service.rollout, "listening")


def mark_previous_rolled_back(service: Service) -> None:
    """Marks an editable service's previous revision as rolled back, so that no later rollback restores it.

    A revision that never succeeded keeps its phase, because it cannot be restored even with force.
    """
    if can_roll_back(service):
        service.previous.phase = ROLLOUT_PHASE_ROLLED_BACK


def forget_previous(service: Service) -> None:
    """Removes the previous revision from an editable service."""
    if has_fallback(service):
        service.ClearField("stable_revision")
    service.ClearField("previous")


def _is_monitored(service: Service) -> bool:
    return service.rollout.phase == ROLLOUT_PHASE_MONITORING and desired_tasks(service) != 0


def _counts_as_succeeded(service: Service, *, has_predecessor: bool) -> bool:
    """Returns whether a new revision that is replaced during its evaluation still becomes the stable revision."""
    if is_stopped(service) or (service.scaled and desired_tasks(service) == 0):
        return False  # It may never have had a task, or have been scaled to zero because it was crashing.
    if _is_monitored(service):
        return True  # All its tasks have passed monitoring, and Docker's client has reported success.
    if sidecar_target(service.spec.task) and pod_revision(service):
        return False  # it may have come with a new revision, and must not enter the stable pods
    takes_over = service.rollout.evaluation.old_service_id or any(each.is_pending for each in service.routes_and_ports)
    if has_predecessor or takes_over:
        return False  # The service that it replaces, or whose routes it takes over, still provides the stable revision.
    is_first = not service.HasField("previous") or effects.is_same_task_spec(service.previous.spec, service.spec)
    # Swarm's clients create a service, update it at once, and expect to be able to roll back.
    has_failed = service.rollout.phase in (ROLLOUT_PHASE_FAILED, ROLLOUT_PHASE_PAUSED)
    return is_first and not (has_failed or is_waiting(service) or service.rollout.evaluation.cause == CAUSE_RESTARTING)


def _interrupts_rollback(service: Service, spec: ServiceSpec) -> bool:
    """Returns whether a third task spec arrives before a service's rollback has succeeded.

    The revision that is being restored then becomes the stable one. Otherwise, a failure of `spec` would return to the
    revision that the user has just rolled back.
    """
    is_rolling_back = has_fallback(service) and service.previous.phase == ROLLOUT_PHASE_ROLLED_BACK
    return is_rolling_back and not effects.is_same_task_spec(service.previous.spec, spec)


def _add_new_revision(service: Service) -> None:
    number = _next_number(service)
    if is_stable(service):
        _keep_as_previous(service, ROLLOUT_PHASE_SUCCEEDED)
    elif not has_fallback(service):
        # Without a stable revision, keep the one whose tasks may still serve. A waiting new revision has none.
        if is_waiting(service) and service.HasField("previous"):
            service.previous.phase = ROLLOUT_PHASE_SUPERSEDED
        else:
            _keep_as_previous(service, ROLLOUT_PHASE_SUPERSEDED)
    service.revision = number


def _replace_in_place(service: Service) -> None:
    number = _next_number(service)
    _keep_as_previous(service, ROLLOUT_PHASE_SUCCEEDED)
    if service.HasField("stable_revision"):
        service.stable_revision = number
    service.revision = number


def _next_number(service: Service) -> int:
    return max(service.revision, service.previous.number) + 1


def _keep_as_previous(service: Service, phase: RolloutPhase.ValueType) -> None:
    latest = Revision(number=service.revision, spec_version=service.spec_version, spec=service.spec, phase=phase)
    latest.has_completed = service.has_completed
    effects.copy_field(service.rollout, latest, "listening")
    service.previous.CopyFrom(latest)


def _is_rollback_step(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Returns whether a rollback would undo this change, which is more than a change of settings or routes."""
    return bool(effects.lasting_effects(old, new) - _CARRIED_OVER)


def _carry_over(old: ServiceSpec, new: ServiceSpec, target: ServiceSpec) -> None:
    """Applies a change of settings or routes to the rollback target too, so that a rollback does not undo it."""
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
    before = old.annotations.labels
    after = new.annotations.labels
    labels = target.annotations.labels
    labels.update({key: value for key, value in after.items() if before.get(key) != value})
    for key in before.keys() - after.keys():
        labels.pop(key, None)


def _carry_over_routes(old: ServiceSpec, new: ServiceSpec, target: ServiceSpec) -> None:
    """Applies a change of routes to the rollback target, using the ports and protocols of the target's own tasks."""

    def by_name(spec: ServiceSpec) -> dict[str, Route]:
        return {route_name(route): route for route in copy_spec(spec).endpoint.routes}

    before, after, routes = by_name(old), by_name(new), by_name(target)
    pairs = [(route, routes[name]) for name, route in before.items() if name in routes and routes[name].port]
    # Maps each container port of the current spec to the port on which the rollback target listens instead.
    ports = {present.port: own.port for present, own in pairs}
    protocols = {(present.port, present.protocol): own.protocol for present, own in pairs}
    for name, route in after.items():
        if route != before.get(name):
            if route.port:  # a redirect has none
                route.protocol = protocols.get((route.port, route.protocol), route.protocol)
                route.port = ports.get(route.port, route.port)
            routes[name] = route
    del target.endpoint.routes[:]
    removed = before.keys() - after.keys()
    target.endpoint.routes.extend(route for name, route in routes.items() if name not in removed)

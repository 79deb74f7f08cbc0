"""Adjusts the status of services for their ``depends_on`` relationships. It does no I/O.

`task_progress` looks at each service in isolation, which misses two cases. A waiting service may be blocked by
a dependency that has stalled or awaits promotion. And a running service has not converged if other services wait for it
to complete.
"""

from collections.abc import Iterable, Mapping

from orch_manager.service_status.states import (
    AWAITS_PROMOTION,
    BLOCKED,
    CONVERGED,
    STALLED,
    WAITING,
    WORKING,
    set_state,
)
from orch_manager.state.queries import name_of
from orch_model.services.modes import is_stopped
from orch_model.services.rollout_status import MAY_COMPLETE
from orch_proto.control_pb2 import ServiceStatus
from orch_proto.objects_pb2 import WAIT_REASON_PROMOTION, WAIT_REASON_STOPPED_SERVICE, Service
from orch_proto.types_pb2 import DependencyCondition


def apply_dependencies(services: Iterable[Service], found: Mapping[str, ServiceStatus]) -> None:
    """Changes the statuses in `found`, which are by name, to take ``depends_on`` relationships into account.

    A service that must complete stays WORKING while it runs. A waiting service becomes BLOCKED or AWAITS_PROMOTION if a
    dependency is stalled or awaits promotion.
    """
    by_name = {name_of(service): service for service in services}
    _await_completions(by_name, found)
    waiting = {name for name, status in found.items() if status.state == WAITING}
    for name, status in found.items():
        # Use the leader's wait reason, because the dependency with the canary may not be part of this wait.
        wait = by_name[name].rollout.wait
        is_behind_canary = name in waiting and wait.reason == WAIT_REASON_PROMOTION and wait.service not in found
        has_ready_canaries = status.HasField("canaries") and status.state == CONVERGED
        is_behind_stop = name in waiting and wait.reason == WAIT_REASON_STOPPED_SERVICE
        if is_behind_canary or has_ready_canaries:
            status.state = AWAITS_PROMOTION
        elif is_behind_stop and _is_still_stopped(by_name.get(wait.service)):
            status.state = BLOCKED

    for state, applies in ((BLOCKED, _has_stalled_dependency), (AWAITS_PROMOTION, _requires_unpromoted_service)):
        while blocked := {name for name in waiting if applies(by_name[name], found)}:
            for name in blocked:
                found[name].state = state
            waiting -= blocked  # the next pass finds the services that depend on these


def _is_still_stopped(dependency: Service | None) -> bool:
    """Returns whether a dependency is still stopped, or is unknown (None).

    The services that depend on it keep their old wait reason for a moment after it has been started.
    """
    return dependency is None or is_stopped(dependency)


def _await_completions(services: Mapping[str, Service], found: Mapping[str, ServiceStatus]) -> None:
    """Changes a running service in `found` from CONVERGED to WORKING if another service waits for it to complete."""
    for service in services.values():
        for dependency in service.spec.depends_on:
            name = dependency.service
            must_complete = dependency.condition == DependencyCondition.DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY
            if name not in found or not must_complete:
                continue
            if services[name].spec.task.restart.condition not in MAY_COMPLETE:
                continue  # A service that always restarts never completes.
            if found[name].state == CONVERGED and found[name].running:
                set_state(found[name], WORKING, "other services are waiting for it to complete")


def _has_stalled_dependency(service: Service, found: Mapping[str, ServiceStatus]) -> bool:
    return any(found[each.service].state in STALLED for each in service.spec.depends_on if each.service in found)


def _requires_unpromoted_service(service: Service, found: Mapping[str, ServiceStatus]) -> bool:
    required = (found[each.service] for each in service.spec.depends_on if each.required and each.service in found)
    return any(status.state == AWAITS_PROMOTION for status in required)

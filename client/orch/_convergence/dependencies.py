"""Adjusts the progress of services for their ``depends_on`` relationships. It does no I/O.

The `evaluation` module looks at each service in isolation, which misses two cases. A waiting service may be blocked by
a dependency that has stalled or awaits promotion. And a running service has not converged if other services wait for it
to complete.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from orch._convergence.progress import STALLED, ServiceConvergence, ServiceProgress
from orch_model.services.modes import (
    is_stopped,
)
from orch_model.services.rollout_status import MAY_COMPLETE
from orch_proto.objects_pb2 import WAIT_REASON_PROMOTION, WAIT_REASON_STOPPED_SERVICE, Service
from orch_proto.types_pb2 import (  # `TaskState.NAME` is too slow for the loops over tasks
    DependencyCondition,
)


def apply_dependencies(services: Iterable[Service], own: Mapping[str, ServiceProgress]) -> list[ServiceProgress]:
    """Returns the progress of services after taking their ``depends_on`` relationships into account.

    `own` is the progress of each service in isolation, by name. A service that must complete stays WORKING while it
    runs. A waiting service becomes BLOCKED or AWAITS_PROMOTION if a dependency is stalled or awaits promotion.
    """
    found = dict(own)
    by_name = {service.spec.annotations.name: service for service in services if not service.pending_delete}
    _await_completions(by_name, found)
    waiting = {name for name, progress in found.items() if progress.status is ServiceConvergence.WAITING}
    for name, progress in found.items():
        # Use the leader's wait reason, because the dependency with the canary may not be part of this wait.
        wait = by_name.get(name, Service()).rollout.wait
        is_behind_canary = name in waiting and wait.reason == WAIT_REASON_PROMOTION and wait.service not in found
        has_ready_canaries = progress.canaries is not None and progress.status is ServiceConvergence.CONVERGED
        if is_behind_canary or has_ready_canaries:
            found[name] = replace(progress, status=ServiceConvergence.AWAITS_PROMOTION)
        elif (
            name in waiting
            and wait.reason == WAIT_REASON_STOPPED_SERVICE
            and _is_still_stopped(by_name.get(wait.service))
        ):
            found[name] = replace(progress, status=ServiceConvergence.BLOCKED)

    def pass_on(status: ServiceConvergence, applies: Callable[[Service, Mapping[str, ServiceProgress]], bool]) -> None:
        while blocked := {name for name in waiting if applies(by_name[name], found)}:
            for name in blocked:
                found[name] = replace(found[name], status=status)
            waiting.difference_update(blocked)  # the next pass finds the services that depend on these

    pass_on(ServiceConvergence.BLOCKED, _has_stalled_dependency)
    pass_on(ServiceConvergence.AWAITS_PROMOTION, _requires_unpromoted_service)
    return list(found.values())


def _is_still_stopped(dependency: Service | None) -> bool:
    """Returns whether a dependency is still stopped, or is unknown (None).

    The services that depend on it keep their old wait reason for a moment after it has been started.
    """
    return dependency is None or is_stopped(dependency)


def _await_completions(services: Mapping[str, Service], found: dict[str, ServiceProgress]) -> None:
    """Changes a running service in `found` from CONVERGED to WORKING if another service waits for it to complete."""
    for service in services.values():
        for dependency in service.spec.depends_on:
            name = dependency.service
            must_complete = dependency.condition == DependencyCondition.DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY
            if name not in found or not must_complete:
                continue
            if services[name].spec.task.restart.condition not in MAY_COMPLETE:
                continue  # A service that always restarts never completes.
            if found[name].status is ServiceConvergence.CONVERGED and found[name].running:
                reason = "other services are waiting for it to complete"
                found[name] = replace(found[name], status=ServiceConvergence.WORKING, reason=reason)


def _has_stalled_dependency(service: Service, found: Mapping[str, ServiceProgress]) -> bool:
    return any(found[each.service].status in STALLED for each in service.spec.depends_on if each.service in found)


def _requires_unpromoted_service(service: Service, found: Mapping[str, ServiceProgress]) -> bool:
    required = (found[each.service] for each in service.spec.depends_on if each.required and each.service in found)
    return any(progress.status is ServiceConvergence.AWAITS_PROMOTION for progress in required)

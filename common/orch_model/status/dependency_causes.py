"""Attributes the failures of a service, such as a reverse proxy, to a dependency that is down or still starting."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from shlex import quote

from orch_model.services.availability import (
    NO_PORT,
    STARTING,
    serving_dependencies,
    unavailable_reason,
    with_dependency,
)
from orch_model.services.modes import is_stopped
from orch_model.status.problem import ClusterProblem, follows
from orch_model.status.snapshot import Snapshot
from orch_proto.objects_pb2 import Service


def unavailable_dependency(snapshot: Snapshot, service: Service) -> tuple[Service, str] | None:
    """Returns a dependency of a service that cannot answer it, with a reason such as "is down", or None."""
    names = set(serving_dependencies(service))
    if not names:
        return None
    for other in snapshot.services_by_stack[snapshot.stack_name(service)]:
        if other.spec.annotations.name not in names:
            continue
        tasks = list(snapshot.groups.get(other.id, {}).values())
        if reason := unavailable_reason(other, tasks, snapshot.down, snapshot.now_unix_ms):
            return other, reason
    return None


def with_dependency_named(problem: ClusterProblem, dependency: Service, reason: str) -> ClusterProblem:
    """Returns a problem whose cause, advice and command point to the dependency instead of its own service."""
    name = dependency.spec.annotations.name
    cause = with_dependency(problem.cause, dependency, reason)
    if reason == NO_PORT:
        return replace(problem, cause=cause, advice=f"Check whether {name} is still starting. {problem.advice}")
    advice = f"Wait for {name}, or see what delays it." if reason == STARTING else f"Bring {name} back first."
    return replace(problem, cause=cause, advice=advice, command=f"orch explain {quote(name)}", repair=None)


def link_to_dependencies(snapshot: Snapshot, problems: Sequence[ClusterProblem]) -> list[ClusterProblem]:
    """Returns the services' `problems`, with crashes and failed health checks attributed to unavailable dependencies.

    If the dependency has a problem itself, that problem becomes the cause.
    """
    by_key = {problem.key: problem for problem in problems}
    services = {service.spec.annotations.name: service for service in snapshot.services.values()} if problems else {}
    for problem in problems:
        if problem.kind != "service" or problem.caused_by or not problem.key.endswith(("/crash", "/health")):
            continue
        if found := unavailable_dependency(snapshot, services[problem.name]):
            dependency, reason = found
            cause = outage_key(snapshot, dependency, problem.key, by_key)
            named = with_dependency_named(problem, dependency, reason)
            by_key[problem.key] = replace(named, caused_by=cause)
    return list(by_key.values())


def outage_key(snapshot: Snapshot, dependency: Service, effect: str, problems: Mapping[str, ClusterProblem]) -> str:
    """Returns the key of the problem that says why a dependency is unavailable, or "" if it has no problem.

    That is never a consequence of the problem `effect`, because causes must not form a cycle.
    """
    if is_stopped(dependency):
        keys = [f"stack/{snapshot.stack_name(dependency)}/stopped"]
    else:
        keys = [key for key, each in problems.items() if each.is_about("service", dependency.spec.annotations.name)]
    return next((key for key in keys if key in problems and not follows(key, effect, problems)), "")

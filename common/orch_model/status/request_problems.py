"""Reports the routes whose requests are failing, and links each report to the problem that caused it.

The leader decides which routes are failing. A problem that has a cause gets no notification of its own. An unrelated
problem that merely exists at the same time, such as yesterday's rollback, must therefore not be taken for the cause.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from shlex import join, quote
from typing import Final

from orch_model.services.modes import desired_tasks, is_job, is_stopped, start_command
from orch_model.services.pods import target_chain
from orch_model.services.releases import fails_requests
from orch_model.services.revisions import can_roll_back
from orch_model.status.blocked_traffic import BETWEEN_NODES, PROXY, affected_services, stored_problems
from orch_model.status.dependency_causes import outage_key, unavailable_dependency, with_dependency_named
from orch_model.status.pressure_problems import full_disks
from orch_model.status.problem import ClusterProblem, Repair, RepairKind, Severity, follows
from orch_model.status.request_causes import (
    IN_APPLICATION,
    Reason,
    absent_dependency,
    examined_reason,
    is_scaled_to_zero,
    likely_dependencies,
    scale_up_command,
)
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto.objects_pb2 import FailingRoute, NetworkProblem, Service
from orch_proto.types_pb2 import (
    ROUTE_PROTOCOL_H2C,
    TASK_FINDING_ACCEPTS_LOCALLY,
    TASK_FINDING_THROTTLED,
    TASK_STATE_RUNNING,
)
from orch_support.text import first_few

_NAMED_ROUTES: Final = 3
#: A problem that began within this time of a route's errors may have caused them.
_RELATED_MS: Final = 300_000
_CAUSES: Final = {
    FailingRoute.CAUSE_ERROR_STATUS: "its application answers with a status of 500 or above",
    FailingRoute.CAUSE_NO_TASK: "no task takes the requests",
    FailingRoute.CAUSE_CONNECTION: "connections to port {port} of its tasks are refused, break off or time out",
    FailingRoute.CAUSE_NO_ANSWER: "its application accepts requests and does not answer them",
}


def describe_failure(route: FailingRoute) -> str:
    """Says how many requests of a route fail, and why."""
    return f"{_share(route)} fail: {_cause(route)}"


def _share(route: FailingRoute) -> str:
    return "all requests" if route.error_percent == 100 else f"about {route.error_percent}% of the requests"


def _cause(route: FailingRoute) -> str:
    if route.cause == FailingRoute.CAUSE_ERROR_STATUS and route.protocol == ROUTE_PROTOCOL_H2C:
        return f"{_CAUSES[route.cause]}, or with a gRPC error"
    return _CAUSES.get(route.cause, "the cause is unknown").format(port=route.port)


def request_problems(snapshot: Snapshot, others: Sequence[ClusterProblem] = ()) -> Iterator[ClusterProblem]:
    """Yields one problem for each service with routes whose requests are failing.

    `others` are the cluster's other problems, among which a cause is looked for.
    """
    by_stack: dict[str, list[ClusterProblem]] = {}
    for problem in others:
        by_stack.setdefault(problem.stack, []).append(problem)
    by_key = {problem.key: problem for problem in others}
    blocked = [
        (each, {one.id for one in affected_services(snapshot, each)})
        for each in stored_problems(snapshot.nodes.values())
    ]
    for service in snapshot.examined_services:
        if not service.failing_routes or service.pending_delete:
            continue
        name, stack = service.spec.annotations.name, snapshot.stack_name(service)
        worst = _worst(service)
        rest = [route.host + route.path for route in service.failing_routes if route != worst]
        summary = f"fails {_share(worst)} to {worst.host}{worst.path}"
        if rest:
            summary += f", and requests to {first_few(rest, _NAMED_ROUTES)}"
        obstacle = _obstacle(snapshot, service, worst, blocked)
        if obstacle is not None:
            cause = f"the network of {' and '.join(map(snapshot.node_name, obstacle.node_ids))} blocks traffic"
            advice, command = "Repair the network. The application itself is probably fine.", "orch doctor network"
        else:
            cause, advice, command = _deeper_reason(snapshot, service, worst) or _diagnose(snapshot, service, worst)
        key = f"service/{name}/requests"
        causes = [obstacle.key] if obstacle else _possible_causes(snapshot, service, worst, by_stack.get(stack, ()))
        caused_by = next((each for each in causes if each in by_key and not follows(each, key, by_key)), "")
        has_outside_cause = bool(caused_by) and not by_key[caused_by].is_about("service", name)
        repair = None
        if _follows_release(service, worst) and not has_outside_cause:
            advice += f" It began after an update, which `orch rollback {quote(name)}` undoes."
            repair = Repair(RepairKind.ROLL_BACK_SERVICE, name)
        is_critical = worst.error_percent >= defaults.ROUTE_CRITICAL_PERCENT and not is_stopped(service)
        problem = ClusterProblem(
            key,
            Severity.CRITICAL if is_critical else Severity.WARNING,
            "service",
            name,
            summary,
            cause,
            advice,
            command,
            since_unix_ms=min(route.since_unix_ms for route in service.failing_routes),
            caused_by=caused_by,
            stack=stack,
            repair=repair,
        )
        yield problem if obstacle else _blaming_dependency(snapshot, service, problem, by_key)


def _blaming_dependency(
    snapshot: Snapshot, service: Service, problem: ClusterProblem, others: Mapping[str, ClusterProblem]
) -> ClusterProblem:
    """Attributes an application's errors to a dependency that is down or still starting, if the service has one."""
    route = _worst(service)
    found = unavailable_dependency(snapshot, service)
    has_specific_cause = route.cause not in IN_APPLICATION or problem.cause != _cause(route)
    if found is None or has_specific_cause:
        return problem
    dependency, reason = found
    caused_by = problem.caused_by or outage_key(snapshot, dependency, problem.key, others)
    return with_dependency_named(replace(problem, caused_by=caused_by), dependency, reason)


def link_starved_checks(snapshot: Snapshot, problems: Sequence[ClusterProblem]) -> list[ClusterProblem]:
    """Returns `problems` with the failed health checks of CPU-throttled services marked as consequences.

    Their cause becomes the service's problem about failing requests, because that problem names the CPU limit.
    """
    causes = {}
    for service in snapshot.examined_services:
        if service.failing_routes and not service.pending_delete and _worst(service).finding == TASK_FINDING_THROTTLED:
            name = service.spec.annotations.name
            causes[f"service/{name}/health"] = f"service/{name}/requests"
    return [replace(each, caused_by=causes[each.key]) if each.key in causes else each for each in problems]


def _worst(service: Service) -> FailingRoute:
    return max(service.failing_routes, key=lambda route: route.error_percent)


def _obstacle(
    snapshot: Snapshot, service: Service, route: FailingRoute, blocked: Sequence[tuple[NetworkProblem, set[str]]]
) -> NetworkProblem | None:
    """Returns the network problem that explains a route's failing requests, or None.

    `blocked` has the cluster's network problems, each with the IDs of the services that it affects.
    """
    tasks = snapshot.groups.get(service.id, {}).values()
    running_on = {task.node_id for task in tasks if task.status.state == TASK_STATE_RUNNING}
    if not running_on or (route.finding and route.finding != TASK_FINDING_ACCEPTS_LOCALLY):
        return None  # the requests would fail on a working network too
    for problem, service_ids in blocked:
        is_undelivered = route.cause != FailingRoute.CAUSE_ERROR_STATUS
        if problem.subject == PROXY and is_undelivered:
            return problem
        # The proxy of one node also needs the overlay to reach a task on another node.
        is_cut_off = is_undelivered and not running_on.isdisjoint(problem.node_ids)
        if problem.subject in BETWEEN_NODES and (service.id in service_ids or is_cut_off):
            return problem
    return None


def _deeper_reason(snapshot: Snapshot, service: Service, route: FailingRoute) -> Reason | None:
    """Returns the root cause of a route's failing requests if more than the symptom is known, or else None.

    That cause is a missing dependency, a full disk, or a finding from the examination of a task.
    """
    if _is_due_to_node(route) or not desired_tasks(service):
        return None
    symptom = _cause(route)
    if route.cause in IN_APPLICATION and (reason := absent_dependency(snapshot, service, symptom)):
        return reason
    if disk := _full_disk(snapshot, service, route):
        return Reason(f"{symptom}, probably because {disk.name} {disk.summary}", disk.advice, disk.command)
    return examined_reason(snapshot, service, route, symptom)


def _full_disk(snapshot: Snapshot, service: Service, route: FailingRoute) -> ClusterProblem | None:
    """Returns a disk pressure problem that may explain a route's errors, or None.

    The disk is on a node that runs the service, or one of the services that it probably depends on.
    """
    if route.cause not in IN_APPLICATION or route.finding:
        return None
    stack = snapshot.stack_name(service)
    members = snapshot.services_by_stack[stack] if stack else [service]
    names = {service.spec.annotations.name, *likely_dependencies(service, members, stack)}
    groups = (snapshot.groups.get(each.id, {}) for each in members if each.spec.annotations.name in names)
    used = {task.node_id for group in groups for task in group.values() if task.status.state == TASK_STATE_RUNNING}
    nodes = (snapshot.nodes[key] for key in sorted(used) if key in snapshot.nodes and key not in snapshot.down)
    return next((disk for node in nodes for disk in full_disks(snapshot, node)), None)


def _diagnose(snapshot: Snapshot, service: Service, route: FailingRoute) -> tuple[str, str, str]:
    """Returns (cause, advice, command) for a failing route, based on its symptom alone."""
    name = quote(service.spec.annotations.name)
    cause = _cause(route)
    if _is_due_to_node(route):
        node = snapshot.node_name(route.node_id)
        advice = f"Check the network between {node} and the other nodes. Meanwhile, do not point the host at {node}."
        return f"only through {node}: {cause}", advice, "orch doctor network"
    if route.cause == FailingRoute.CAUSE_NO_TASK:
        advice = "See what its tasks wait for."
        if is_stopped(service):
            cause += ", because it is stopped"
            advice = f"`{start_command(service)}` starts it."
        elif is_scaled_to_zero(service):
            cause += ", because it is scaled to 0"
            advice = f"Run `{scale_up_command(service)}`, or remove the route."
        return cause, advice, f"orch explain {name}"
    if route.cause == FailingRoute.CAUSE_CONNECTION:
        advice = _connection_advice(route)
    elif route.cause == FailingRoute.CAUSE_NO_ANSWER:
        advice = f"It may hang, or wait for another service. `orch service restart {name}` replaces its tasks."
    else:
        advice = "Look for the error in its output, and check what it depends on, such as its database."
    return cause, advice, f"orch logs --tail 20 {join(_pod_names(snapshot, service))}"


def _connection_advice(route: FailingRoute) -> str:
    if route.protocol == ROUTE_PROTOCOL_H2C:
        protocol, hint = "HTTP/2 without TLS", "For HTTP/1.1, remove `protocol: h2c` from the route."
        hint += " Some gRPC servers break off all other requests, such as a crawler's; access rules keep those away."
    else:
        protocol, hint = "plain HTTP", "For gRPC, add `protocol: h2c` to the route."
    return (
        f"Check that its application serves {protocol} on port {route.port}, and not only on 127.0.0.1. {hint} "
        "Otherwise, `orch doctor network` tests the network between the nodes."
    )


def _pod_names(snapshot: Snapshot, service: Service) -> list[str]:
    """Returns the names of a service and of the sidecars that share its network, any of which may answer its routes."""
    name, stack = service.spec.annotations.name, snapshot.stack_name(service)
    members = snapshot.services_by_stack[stack] if stack else []
    specs = {each.spec.annotations.name: each.spec for each in members}
    return [name, *sorted(other for other, spec in specs.items() if name in target_chain(spec, specs))]


def _is_due_to_node(route: FailingRoute) -> bool:
    """Returns whether a route's failures are attributed to the single ingress node through which they all came.

    Error statuses from the application never are, because they depend on what is requested and not on the node.
    """
    return bool(route.node_id) and route.cause != FailingRoute.CAUSE_ERROR_STATUS


def _follows_release(service: Service, route: FailingRoute) -> bool:
    status = service.rollout.update
    if not can_roll_back(service):
        return False
    is_recent = 0 <= route.since_unix_ms - status.started_at_unix_ms <= _RELATED_MS
    return is_recent and list(route.spec_versions) == [service.spec_version] and not _is_due_to_node(route)


def _possible_causes(
    snapshot: Snapshot, service: Service, route: FailingRoute, of_stack: Sequence[ClusterProblem]
) -> Iterator[str]:
    """Yields the keys of problems that would explain a route's errors, the most likely first.

    The caller checks which of these problems actually exist.
    """
    name, stack = service.spec.annotations.name, snapshot.stack_name(service)
    if is_stopped(service):
        yield f"stack/{stack}/stopped"
    if fails_requests(service):
        yield f"service/{name}/update"
    yield from (each.key for each in of_stack if each.is_about("service", name) and _explains(each, route))
    if route.node_id in snapshot.down:
        yield f"node/{route.node_id}"
    members = [service]
    if stack and route.cause != FailingRoute.CAUSE_NO_TASK:
        members = [each for each in snapshot.services_by_stack[stack] if not is_job(each)]
        yield from _broken_dependencies(service, route, members, of_stack)
    # A disk that has been filling for days was announced long ago, as a warning. The outage needs its own notification,
    # so only a recent disk problem counts as its cause.
    disk = _full_disk(snapshot, service, route)
    if disk and _is_related(disk.since_unix_ms, route):
        yield disk.key
    lost = {key for key, node in snapshot.down.items() if _is_related(node.status.since_unix_ms, route)}
    if lost:
        used = {task.node_id for member in members for task in snapshot.groups.get(member.id, {}).values()}
        yield from (f"node/{node_id}" for node_id in sorted(lost & used))


def _explains(own: ClusterProblem, route: FailingRoute) -> bool:
    """Returns whether `own`, another problem of the same service, explains the errors of one of its routes."""
    if own.severity == Severity.CRITICAL:
        return True
    if own.key.endswith(("/update", "/maximum")) or route.cause == FailingRoute.CAUSE_ERROR_STATUS:
        return False
    return route.cause == FailingRoute.CAUSE_NO_TASK or bool(own.task_id)


def _broken_dependencies(
    service: Service, route: FailingRoute, members: Sequence[Service], of_stack: Sequence[ClusterProblem]
) -> Iterator[str]:
    """Yields the problem keys of outages in a service's stack that could explain the errors of its route.

    An outage counts if the service seems to use the failed service, or if the outage began at about the same time.
    """
    if not of_stack:
        return
    used = set(likely_dependencies(service, members, of_stack[0].stack))
    stopped = {each.spec.annotations.name for each in members if is_stopped(each)}
    for problem in sorted(of_stack, key=lambda each: each.name not in used):
        if problem.key == f"stack/{problem.stack}/stopped":
            broken = stopped
        elif problem.kind == "service" and problem.severity == Severity.CRITICAL:
            broken = {problem.name}
        else:
            continue
        if broken & used or _is_related(problem.since_unix_ms, route):
            yield problem.key


def _is_related(since_unix_ms: int, route: FailingRoute) -> bool:
    return abs(route.since_unix_ms - since_unix_ms) <= _RELATED_MS

"""Words the leader's verdicts on routes whose requests fail, and finds the problems that they follow from.

A consequence gets no notification of its own. So a problem that is merely there, such as yesterday's rollback, must not
be taken for the cause.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from shlex import quote
from typing import Final

from orch_model.services.modes import desired_tasks, is_job, is_stopped, start_command
from orch_model.services.pods import partner_of
from orch_model.services.releases import ROLLBACK_STATES, fails_requests
from orch_model.services.revisions import can_roll_back
from orch_model.status.problem import ClusterProblem, Repair, RepairKind, Severity
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto.objects_pb2 import FailingRoute, Service
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME
from orch_support.text import first_few

_NAMED_ROUTES: Final = 3
#: What began this close to the errors may have caused them.
_RELATED_MS: Final = 300_000
_CAUSES: Final = {
    FailingRoute.CAUSE_ERROR_STATUS: "its program answers with a status of 500 or above",
    FailingRoute.CAUSE_NO_TASK: "no task takes the requests",
    FailingRoute.CAUSE_CONNECTION: "connections to port {port} of its tasks are refused, break off or time out",
    FailingRoute.CAUSE_NO_ANSWER: "its program accepts requests and does not answer them",
}


def describe_failure(route: FailingRoute) -> str:
    """Says how many requests of a route fail, and why."""
    return f"{_share(route)} fail: {_cause(route)}"


def _share(route: FailingRoute) -> str:
    return "all requests" if route.error_percent == 100 else f"about {route.error_percent}% of the requests"


def _cause(route: FailingRoute) -> str:
    return _CAUSES.get(route.cause, "the cause is unknown").format(port=route.port)


def request_problems(snapshot: Snapshot, others: Sequence[ClusterProblem] = ()) -> Iterator[ClusterProblem]:
    """Yields one problem for each service with failing routes. `others` are the possible causes."""
    by_stack: dict[str, list[ClusterProblem]] = {}
    for problem in others:
        by_stack.setdefault(problem.stack, []).append(problem)
    keys = {problem.key for problem in others}
    for service in snapshot.services.values():
        if not service.failing_routes or service.pending_delete:
            continue
        name, stack = service.spec.annotations.name, snapshot.stack_name(service)
        worst = max(service.failing_routes, key=lambda route: route.error_percent)
        rest = [route.host + route.path for route in service.failing_routes if route != worst]
        summary = f"fails {_share(worst)} to {worst.host}{worst.path}"
        if rest:
            summary += f", and requests to {first_few(rest, _NAMED_ROUTES)}"
        cause, advice, command = _diagnose(snapshot, service, worst)
        repair = None
        if _follows_release(service, worst):
            advice += f" It began after an update, which `orch service rollback {quote(name)}` undoes."
            repair = Repair(RepairKind.ROLL_BACK_SERVICE, name)
        is_critical = worst.error_percent >= defaults.ROUTE_CRITICAL_PERCENT and not is_stopped(service)
        causes = _possible_causes(snapshot, service, worst, by_stack.get(stack, ()))
        yield ClusterProblem(
            f"service/{name}/requests",
            Severity.CRITICAL if is_critical else Severity.WARNING,
            "service",
            name,
            summary,
            cause,
            advice,
            command,
            since_unix_ms=min(route.since_unix_ms for route in service.failing_routes),
            caused_by=next((key for key in causes if key in keys), ""),
            stack=stack,
            repair=repair,
        )


def _diagnose(snapshot: Snapshot, service: Service, route: FailingRoute) -> tuple[str, str, str]:
    """Returns the cause, the advice and the command."""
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
        elif service.spec.mode.HasField("replicated") and not desired_tasks(service) and not service.idle_since_unix_ms:
            cause += ", because it is scaled to 0"
            scaled = quote(partner_of(service.spec.task) or service.spec.annotations.name)
            advice = f"Run `orch service scale {scaled}=1`, or remove the route."
        return cause, advice, f"orch explain {name}"
    if route.cause == FailingRoute.CAUSE_CONNECTION:
        advice = (
            f"Check that its program serves plain HTTP on port {route.port}, and not only on 127.0.0.1. "
            "If it does, `orch doctor network` tests the network between the nodes."
        )
    elif route.cause == FailingRoute.CAUSE_NO_ANSWER:
        advice = f"It may hang, or wait for another service. `orch service restart {name}` replaces its tasks."
    else:
        advice = "Look for the error in its output, and check what it depends on, such as its database."
    return cause, advice, f"orch logs --tail 20 {name}"


def _is_due_to_node(route: FailingRoute) -> bool:
    """A program's own errors depend on what is asked, even if all those requests come through one node."""
    return bool(route.node_id) and route.cause != FailingRoute.CAUSE_ERROR_STATUS


def _follows_release(service: Service, route: FailingRoute) -> bool:
    status = service.update_status
    if not can_roll_back(service) or status.state in ROLLBACK_STATES or status.restores_release:
        return False
    is_recent = 0 <= route.since_unix_ms - status.started_at_unix_ms <= _RELATED_MS
    return is_recent and list(route.spec_versions) == [service.spec_version] and not _is_due_to_node(route)


def _possible_causes(
    snapshot: Snapshot, service: Service, route: FailingRoute, of_stack: Sequence[ClusterProblem]
) -> Iterator[str]:
    """Yields the keys of the problems that would explain the errors, the most likely first. They need not exist."""
    name, stack = service.spec.annotations.name, snapshot.stack_name(service)
    if is_stopped(service):
        yield f"stack/{stack}/stopped"
    if fails_requests(service):
        yield f"service/{name}/update"
    yield from (each.key for each in of_stack if (each.kind, each.name) == ("service", name) and _explains(each, route))
    if route.node_id in snapshot.down:
        yield f"node/{route.node_id}"
    members = [service]
    if stack and route.cause != FailingRoute.CAUSE_NO_TASK:
        members = [each for each in snapshot.services_by_stack[stack] if not is_job(each)]
        yield from _broken_dependencies(service, route, members, of_stack)
    lost = {key for key, node in snapshot.down.items() if _is_related(node.status.since_unix_ms, route)}
    if lost:
        used = {task.node_id for member in members for task in snapshot.groups.get(member.id, {}).values()}
        yield from (f"node/{node_id}" for node_id in sorted(lost & used))


def _explains(own: ClusterProblem, route: FailingRoute) -> bool:
    """Returns whether another problem of the same service accounts for the errors."""
    if own.severity == Severity.CRITICAL:
        return True
    if own.key.endswith(("/update", "/maximum")) or route.cause == FailingRoute.CAUSE_ERROR_STATUS:
        return False
    return route.cause == FailingRoute.CAUSE_NO_TASK or bool(own.task_id)


def _broken_dependencies(
    service: Service, route: FailingRoute, members: Sequence[Service], of_stack: Sequence[ClusterProblem]
) -> Iterator[str]:
    """Yields the outages of services that it seems to use, or that have failed at about the same time."""
    if not of_stack:
        return
    used = set(_dependencies(service, members, of_stack[0].stack))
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


def _dependencies(service: Service, members: Sequence[Service], stack: str) -> Iterator[str]:
    """Many files declare none, so its pod, the services that it names and those that keep data count too."""
    yield from (each.service for each in service.spec.depends_on)
    container = service.spec.task.container
    words = set(re.findall(r"[\w-]+", " ".join([*container.env, *container.entrypoint, *container.args])))
    pod = partner_of(service.spec.task) or service.spec.annotations.name
    for member in members:
        name, task = member.spec.annotations.name, member.spec.task
        has_data = any(mount.type == MOUNT_TYPE_VOLUME for mount in task.container.mounts)
        if has_data or words & {name, name.removeprefix(f"{stack}_")} or pod in (name, partner_of(task)):
            yield name


def _is_related(since_unix_ms: int, route: FailingRoute) -> bool:
    return abs(route.since_unix_ms - since_unix_ms) <= _RELATED_MS

"""Finds the protected hosts whose forward-auth service cannot answer, or whose passwords are being guessed."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from orch_model.ingress.access_rules import (
    REBIND_ADVICE,
    assigned_routes,
    may_authenticate_for,
    owner_key,
    owner_name,
    owner_team,
)
from orch_model.ingress.forward_auth import ForwardAuthTarget, ForwardAuthTargets, forward_auth_refusal
from orch_model.ingress.syntax import route_name
from orch_model.services.modes import is_stopped, start_command
from orch_model.services.task_counts import count_tasks
from orch_model.status.problem import ClusterProblem, Impact, Severity, duration
from orch_model.status.route_problems import problem_of_service
from orch_model.status.service_wording import Finding
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto.objects_pb2 import Service

#: The topic in a problem's key. It keeps the old word for forward auth, because keys are stored and sent to webhooks.
_TOPIC: Final = "login"
_ASK_ADMIN: Final = "Ask an admin, whose `orch status` says why."


def access_rule_problems(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    """Yields a problem for each host that admits nobody, because its forward-auth service cannot answer."""
    if not any(service.protected_hosts for service in snapshot.examined_services):
        return
    by_host: dict[str, list[Service]] = {}
    for service in sorted(snapshot.services.values(), key=lambda each: each.spec.annotations.name):
        for host in {route.host for route in assigned_routes(service)}:
            by_host.setdefault(host, []).append(service)
    targets = ForwardAuthTargets(lambda host: by_host.get(host, ()))
    for host, services in by_host.items():
        # The problem belongs to the service that declares the access rules, if there is one.
        services.sort(key=lambda each: host not in map(route_name, each.spec.endpoint.routes))
        protected = next((each for each in services if host in each.protected_hosts and not is_stopped(each)), None)
        if protected is None or not protected.protected_hosts[host].access_rules.forward_auth:
            continue
        if problem := forward_auth_problem(
            snapshot, protected, host, targets.find(protected.protected_hosts[host].access_rules)
        ):
            yield problem


def password_flood_problems(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    """Yields a warning for each host that has recently had a flood of wrong basic auth passwords."""
    for flood in snapshot.info.password_floods:
        service = snapshot.services.get(flood.service_id)
        if service is None or flood.host not in service.protected_hosts:
            continue
        finding = Finding(
            f"passwords/{flood.host}",
            f"gets a flood of wrong passwords for {flood.host}",
            f"{flood.requests} attempts were refused in the last {duration(defaults.PASSWORD_FLOOD_WINDOW_MS)}; "
            "someone is guessing, or a program has an old password",
            f"Each client may try {defaults.WRONG_PASSWORDS_PER_MINUTE} a minute on each node, so use long passwords "
            "or add allow_ips. The access log (`orch cluster update --access-log`) shows the clients' addresses.",
            severity=Severity.WARNING,
        )
        yield problem_of_service(snapshot, service, finding)


def has_foreign_forward_auth(protected: Service, host: str) -> bool:
    """Returns whether a team's host uses a forward-auth service of another owner, which the team cannot see."""
    stored = protected.protected_hosts[host]
    return bool(stored.access_rules.forward_auth) and protected.team not in ("", owner_team(stored.forward_auth_owner))


def forward_auth_problem(
    snapshot: Snapshot, protected: Service, host: str, target: ForwardAuthTarget | None
) -> ClusterProblem | None:
    """Returns the problem that a host admits nobody if its forward-auth service cannot answer, or else None.

    `protected` is the service with the host's access rules. `target` is the route that the forward-auth address
    resolves to, or None if the snapshot has no such route.
    """
    summary = f"admits nobody to {host}"
    trouble = _forward_auth_trouble(snapshot, protected, host, target)
    impact = None
    if has_foreign_forward_auth(protected, host):
        address = protected.protected_hosts[host].access_rules.forward_auth
        cause = f"its forward-auth service {address}, which is outside the team, cannot answer"
        impact = Impact(frozenset({snapshot.stack_name(protected)}), summary, cause, _ASK_ADMIN)
        # A team's snapshot lacks the forward-auth service, so rely on the manager's check in `blocked_hosts`.
        if snapshot.info.team and host not in snapshot.info.blocked_hosts:
            return None
        if snapshot.info.team and target is None:
            trouble = cause, _ASK_ADMIN
    if trouble is None:
        return None
    return replace(
        problem_of_service(snapshot, protected, Finding(f"{_TOPIC}/{host}", summary, *trouble)), impact=impact
    )


def _forward_auth_trouble(
    snapshot: Snapshot, protected: Service, host: str, target: ForwardAuthTarget | None
) -> tuple[str, str] | None:
    """Returns (cause, advice) if a host's forward-auth service cannot answer, or None if it can."""
    stored = protected.protected_hosts[host]
    subject = f"its forward-auth address {stored.access_rules.forward_auth}"
    if not may_authenticate_for(owner_key(target.service) if target else stored.forward_auth_owner, protected):
        return (
            f"{subject} belongs to another team",
            "Use a forward-auth service of the same team, or of the administrators.",
        )
    if target is None:
        advice = f"Deploy the forward-auth service with that route. If it is in a new stack, then {REBIND_ADVICE}."
        return f"{subject} leads to no service", advice
    found = target.service
    if owner_key(found) != stored.forward_auth_owner:
        cause = f"{subject} now leads to {owner_name(owner_key(found))}, which did not have it when the rules were set"
        return cause, f"If you trust it to authenticate requests, {REBIND_ADVICE}."
    if refusal := forward_auth_refusal(host, protected, target):
        cause, advice = refusal
        return cause, f"{advice[0].upper()}{advice[1:]}."
    return _task_trouble(snapshot, found)


def _task_trouble(snapshot: Snapshot, found: Service) -> tuple[str, str] | None:
    name = found.spec.annotations.name
    if is_stopped(found):
        return f"its forward-auth service {name} is stopped", f"Start it: `{start_command(found)}`."
    can_wake = found.spec.idle_after_ms and found.spec.mode.replicated.replicas
    if can_wake or count_tasks(found, snapshot.tasks_by_service[found.id], snapshot.down).running:
        return None
    return f"its forward-auth service {name} has no running task", f"`orch explain {name}` says why."

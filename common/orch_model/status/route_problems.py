"""Finds problems with certificates and ingress nodes that keep routes from answering, now or soon.

A critical problem means that a route does not answer now.
"""

from collections.abc import Iterator
from dataclasses import replace
from shlex import quote
from typing import Final

from orch_model.ingress.listing import ServiceRoute, service_routes
from orch_model.ingress.nodes import is_ingress_node
from orch_model.ingress.proxies import proxy_names
from orch_model.status.problem import ClusterProblem, Severity, duration, expiry
from orch_model.status.service_wording import Finding
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto.objects_pb2 import CERTIFICATE_SOURCE_SECRET, NODE_STATE_READY, CertificateStatus, Node, Service

#: The key of the problem that no node serves routes.
NO_INGRESS: Final = "cluster/routes"
_RETRY_ADVICE: Final = "orch keeps trying. Once you have removed the cause, deploy again to try sooner."
_WARNING, _CRITICAL = Severity.WARNING, Severity.CRITICAL


def route_problems(snapshot: Snapshot) -> list[ClusterProblem]:
    """Returns the problems with routes' certificates, ingress nodes and trusted proxies.

    A cluster without routes has none.
    """
    routes = service_routes(snapshot.examined_services)
    found = [*_node_problems(snapshot, routes), *_proxy_problems(snapshot)] if routes else []
    first_keys: dict[str, str] = {}
    by_service_and_host = {
        (each.service.id, each.route.host): each for each in routes if not each.is_served_by_wildcard
    }
    for route in by_service_and_host.values():
        if finding := _check_certificate(route, snapshot.now_unix_ms):
            caused_by = first_keys.get(route.route.host, "")  # services may share a host
            found.append(problem_of_service(snapshot, route.service, replace(finding, caused_by=caused_by)))
            first_keys.setdefault(route.route.host, found[-1].key)
    return found


def serving_nodes(snapshot: Snapshot) -> list[Node]:
    """Returns the ingress nodes that are ready and report no trouble with routes."""
    nodes = _ingress_nodes(snapshot)
    return [node for node in nodes if node.status.state == NODE_STATE_READY and not node.description.route_problem]


def _ingress_nodes(snapshot: Snapshot) -> list[Node]:
    return [node for node in snapshot.nodes.values() if is_ingress_node(node, snapshot.info.cluster.spec.ingress)]


def problem_of_service(snapshot: Snapshot, service: Service, finding: Finding) -> ClusterProblem:
    """Turns a finding about a service's routes into a `ClusterProblem`, which is critical by default."""
    name = service.spec.annotations.name
    return ClusterProblem(
        f"service/{name}/{finding.topic}",
        finding.severity or _CRITICAL,
        "service",
        name,
        finding.summary,
        finding.cause,
        finding.advice,
        f"orch route ls --no-trunc --filter service={quote(name)}",
        caused_by=finding.caused_by,
        stack=snapshot.stack_name(service),
    )


def _proxy_problems(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    if removed := snapshot.info.removed_trusted_networks:
        names = ",".join(proxy_names(snapshot.info.cluster.spec.ingress))
        yield ClusterProblem(
            "cluster/proxies",
            _WARNING,
            "cluster",
            "cluster",
            f"no longer trusts the network {', '.join(removed)}",
            "it was removed, and a new network with its name is not trusted",
            "Set the trusted proxies again. Leave the network out, unless it exists again.",
            f"orch cluster update --trusted-proxies {quote(names)}",
        )


def _node_problems(snapshot: Snapshot, routes: list[ServiceRoute]) -> Iterator[ClusterProblem]:
    nodes = _ingress_nodes(snapshot)
    for node in nodes:
        problem = node.description.route_problem
        if problem and node.status.state == NODE_STATE_READY:
            name = snapshot.node_name(node.id)
            advice = "Until that is corrected, do not point a route's host at this node."
            key = f"node/{node.id}/routes"
            command = f"orch node inspect {quote(name)}"
            yield ClusterProblem(key, _WARNING, "node", name, "cannot serve routes", problem, advice, command)
    # A node that is only reconnecting to a new leader keeps serving.
    if any(node.id not in snapshot.down and not node.description.route_problem for node in nodes):
        return
    if nodes:
        cause = "every ingress node is down or cannot serve routes"
        advice = "Repair one of them."
    else:
        constraints = ", ".join(snapshot.info.cluster.spec.ingress.constraints)
        cause = f"no node meets the ingress constraints: {constraints}"
        advice = "Label a node, or change them with `orch cluster update --ingress-constraint`."
    summary = "has no node that serves routes"
    yield ClusterProblem(NO_INGRESS, _CRITICAL, "cluster", "cluster", summary, cause, advice, "orch node ls")
    advice = "It answers again as soon as one does."
    finding = Finding("routes", "does not answer on its routes", "no node serves them", advice, caused_by=NO_INGRESS)
    for service in {each.service.id: each.service for each in routes}.values():
        yield problem_of_service(snapshot, service, finding)


def failure_summary(status: CertificateStatus, now_ms: int) -> str:
    """Summarises a failure to obtain or renew a certificate, as in "has no certificate for shop.example.com".

    The text continues a sentence that starts with the service's name.
    """
    if status.is_provisional or not status.not_after_unix_ms:
        return f"has no certificate for {status.host}"
    return f"cannot renew {status.host} ({expiry(status.not_after_unix_ms - now_ms)})"


def _check_certificate(route: ServiceRoute, now_ms: int) -> Finding | None:
    host = route.route.host
    status = route.certificate
    topic = f"certificate/{host}"
    cause = status.error
    left_ms = status.not_after_unix_ms - now_ms
    if cause and status.next_attempt_unix_ms > now_ms:
        cause += f"; next attempt in {duration(status.next_attempt_unix_ms - now_ms)}"
    if not route.has_certificate:
        return Finding(topic, failure_summary(status, now_ms), cause, _RETRY_ADVICE) if cause else None
    severity = _WARNING if left_ms > 0 else _CRITICAL
    if status.source == CERTIFICATE_SOURCE_SECRET:
        lifetime_ms = status.not_after_unix_ms - status.not_before_unix_ms
        if not cause and left_ms > min(defaults.OWN_CERTIFICATE_WARNING_MS, lifetime_ms / 3):
            return None
        cause = cause or f"it comes from the secret {route.route.certificate}, so orch does not renew it"
        advice = "Give the route a secret with a new certificate."
        summary = f"has a certificate for {host} that {expiry(left_ms)}"
        return Finding(topic, summary, cause, advice, severity=severity)
    if cause or left_ms <= 0:
        cause = cause or "the renewal has not finished"
        return Finding(topic, failure_summary(status, now_ms), cause, _RETRY_ADVICE, severity=severity)
    return None

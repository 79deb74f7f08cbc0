"""What `find_problems` says about routes, their certificates and the nodes that serve them."""

from dataclasses import replace

import pytest

from orch_model.status.explanation import explain
from orch_model.status.problems import Severity, find_problems
from orch_model.status.route_problems import NO_INGRESS, route_problems
from orch_model.status.snapshot import Snapshot
from orch_proto.objects_pb2 import CERTIFICATE_SOURCE_SECRET, NODE_STATE_DOWN, Service
from support.status.snapshots import HOST, MINUTE, NOW, healthy, only, routed

OWN = {"source": CERTIFICATE_SOURCE_SECRET}
FAILED = {"error": "the CA is down", "next_attempt_unix_ms": NOW + 15 * MINUTE}


@pytest.mark.parametrize(
    "snapshot", [routed(), routed(5), routed(is_provisional=True), routed(15, **OWN), routed(3, 6, **OWN)]
)
def test_an_order_in_progress_and_a_certificate_with_time_left_are_well(snapshot: Snapshot) -> None:
    """That includes an own certificate whose whole life is shorter than the period of the warning."""
    assert find_problems(snapshot) == []


@pytest.mark.parametrize(
    ("snapshot", "severity", "summary"),
    [
        (routed(is_provisional=True, **FAILED), Severity.CRITICAL, f"has no certificate for {HOST}"),
        (routed(not_after_unix_ms=0, **FAILED), Severity.CRITICAL, f"has no certificate for {HOST}"),
        (routed(12, **FAILED), Severity.WARNING, f"cannot renew {HOST} (expires in 12 days)"),
        (routed(-1, **FAILED), Severity.CRITICAL, f"cannot renew {HOST} (has expired)"),
        (routed(-1), Severity.CRITICAL, f"cannot renew {HOST} (has expired)"),
        (routed(9, **OWN), Severity.WARNING, f"has a certificate for {HOST} that expires in 9 days"),
        (routed(-1, **OWN), Severity.CRITICAL, f"has a certificate for {HOST} that has expired"),
    ],
)
def test_a_host_has_one_problem_with_one_key(snapshot: Snapshot, severity: Severity, summary: str) -> None:
    """The key outlasts changes of the text, so a notification is not repeated."""
    problem = only(snapshot)
    assert (problem.key, problem.severity, problem.summary) == (f"service/web/certificate/{HOST}", severity, summary)
    assert problem.advice
    assert explain(snapshot, "service", "s", find_problems(snapshot)).problems == [problem]


def test_services_that_share_a_host_share_its_problem() -> None:
    """The second follows from the first, which has the CA's error and the next attempt."""
    snapshot, other = routed(is_provisional=True, **FAILED), Service()
    other.CopyFrom(snapshot.services["s"])
    other.id, other.spec.annotations.name = "other", "api"
    first, second = route_problems(replace(snapshot, services={**snapshot.services, "other": other}))
    assert first.cause == "the CA is down; next attempt in 15 minutes"
    assert second.caused_by == first.key


def test_a_node_without_haproxy_matters_only_if_it_has_routes_to_serve() -> None:
    """It is no problem without routes, or if the constraints leave it out."""
    without, snapshot = healthy(), routed()
    for each in (without, snapshot):
        each.nodes["n2"].description.route_problem = "HAProxy is not installed"
    assert find_problems(without) == []
    assert (only(snapshot).name, only(snapshot).summary) == ("node-2", "cannot serve routes")
    snapshot.info.cluster.spec.ingress.constraints.append("node.hostname!=node-2")
    assert find_problems(snapshot) == []


@pytest.mark.parametrize(("name", "cause"), [("node-9", "node.hostname==node-9"), ("node-1", "is down")])
def test_routes_without_any_node_are_critical(name: str, cause: str) -> None:
    """Each routed service has a consequence, so that the status of its stack shows it."""
    snapshot = routed()
    snapshot.info.cluster.spec.ingress.constraints.append(f"node.hostname=={name}")
    snapshot.nodes["n1"].status.state = NODE_STATE_DOWN
    cluster, service = route_problems(snapshot)
    assert (cluster.key, cluster.severity, service.caused_by) == (NO_INGRESS, Severity.CRITICAL, NO_INGRESS)
    assert cause in cluster.cause

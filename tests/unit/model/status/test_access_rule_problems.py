"""What `find_problems` says about access rules."""

from dataclasses import replace

import pytest

from orch_model.ingress.access_rules import owner_key
from orch_model.status.problems import find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto.objects_pb2 import Service
from support.status.snapshots import HOST, routed


def protected(address: str, owner: str = "") -> Snapshot:
    snapshot = routed()
    service = snapshot.services["s"]
    service.protected_hosts[HOST].access_rules.forward_auth = address
    service.protected_hosts[HOST].forward_auth_owner = owner or owner_key(service)
    return snapshot


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        (Service(pending_delete=True), "leads to no service"),
        (Service(team="evil"), "belongs to another team"),
        (Service(spec={"annotations": {"name": "other"}}), "now leads to service other"),
        (Service(stopped_since_unix_ms=1), "auth is stopped"),
        (
            Service(protected_hosts={"auth.test": {"access_rules": {"allow_ips": ["::/0"]}}}),
            "is behind the access rules of another stack",
        ),
        (Service(spec={"endpoint": {"routes": [{"host": "*.test"}]}}), "has no route of its own"),
        (Service(), "auth has no running task"),
    ],
)
def test_forward_auth_that_cannot_answer_is_named(changes: Service, cause: str) -> None:
    """Denied requests do not count for the service, so nothing else would report it."""
    snapshot = protected("auth.test/verify", "/service auth")
    auth = Service(id="a", spec={"annotations": {"name": "auth"}, "endpoint": {"routes": [{"host": "auth.test"}]}})
    auth.MergeFrom(changes)
    problems = find_problems(replace(snapshot, services={**snapshot.services, "a": auth}))
    (problem,) = (each for each in problems if each.key == f"service/web/login/{HOST}")
    assert cause in problem.cause


def test_a_working_forward_auth_and_a_hidden_one_are_well() -> None:
    """A team cannot see the administrators' services."""
    assert not find_problems(protected(f"{HOST}/api/verify"))
    snapshot = protected("auth.test/verify", "/stack auth")
    snapshot.info.team = snapshot.services["s"].team = "shop"
    assert not find_problems(snapshot)

"""Which problem the failing requests of a service follow from."""

from __future__ import annotations

from dataclasses import replace

import pytest

from orch_model.backups.causes import Cause
from orch_model.status.backup_problems import BROKEN_TARGET
from orch_model.status.explanation import explain
from orch_model.status.problem import ClusterProblem, Severity
from orch_model.status.problems import find_problems
from orch_model.status.request_problems import request_problems
from orch_model.status.snapshot import Snapshot
from orch_proto.objects_pb2 import NODE_STATE_DOWN, FailingRoute, Service, Stack
from unit.status.snapshots import MINUTE, NOW, healthy


def failing() -> Snapshot:
    """Returns a stack whose site answers 500. It uses `db` and `api`, but not `mailer`."""
    snapshot = healthy()
    web = snapshot.services["s"]
    web.stack_id, web.spec.annotations.name = "k", "shop_web"
    web.spec.depends_on.add(service="shop_api")
    web.spec.task.container.env.append("URL=postgres://db:5432")
    web.failing_routes.add(host="a.test", cause=FailingRoute.CAUSE_ERROR_STATUS, error_percent=100, since_unix_ms=NOW)
    services = {"s": web}
    for name in ("db", "api", "mailer"):
        services[name] = Service(id=name, stack_id="k", spec={"annotations": {"name": f"shop_{name}"}})
    return replace(snapshot, services=services, stacks={"k": Stack(id="k", annotations={"name": "shop"})})


@pytest.mark.parametrize(
    ("key", "severity", "is_cause"),
    [
        ("shop_web/crash", Severity.CRITICAL, True),
        ("shop_web/update", Severity.WARNING, False),
        ("shop_web/placement", Severity.WARNING, False),
        ("shop_db/crash", Severity.CRITICAL, True),
        ("shop_api/crash", Severity.CRITICAL, True),
        ("shop_db/memory", Severity.WARNING, False),
        ("shop_mailer/crash", Severity.CRITICAL, False),
    ],
)
def test_only_a_problem_that_explains_the_errors_is_their_cause(
    key: str, severity: Severity, *, is_cause: bool
) -> None:
    """Any other would keep the outage from being announced."""
    other = ClusterProblem(f"service/{key}", severity, "service", key.partition("/")[0], "", "", stack="shop")
    (problem,) = request_problems(failing(), [other])
    assert problem.caused_by == (other.key if is_cause else "")


def test_a_stopped_database_is_the_cause() -> None:
    """The site itself is meant to serve, so its errors are critical."""
    snapshot = failing()
    snapshot.services["db"].stopped_since_unix_ms = NOW - 60 * MINUTE
    problem = find_problems(snapshot)[0]
    assert (problem.severity, problem.caused_by) == (Severity.CRITICAL, "stack/shop/stopped")


@pytest.mark.parametrize("minutes", [0, 60])
def test_a_node_is_the_cause_if_it_has_just_failed(minutes: int) -> None:
    """The tasks of one that failed long ago have been replaced."""
    snapshot = failing()
    node = snapshot.nodes[next(iter(snapshot.tasks.values())).node_id]
    node.status.state, node.status.since_unix_ms = NODE_STATE_DOWN, NOW - minutes * MINUTE
    (problem,) = request_problems(snapshot, [each for each in find_problems(snapshot) if each.kind == "node"])
    assert problem.caused_by == ("" if minutes else f"node/{node.id}")


def test_the_explanation_of_a_stack_has_the_problems_of_its_status() -> None:
    """A broken backup target belongs to no stack, and concerns them all."""
    snapshot = failing()
    snapshot.info.troubled_backups.add(id="state", failure={"code": Cause.DENIED})
    assert [each.key for each in explain(snapshot, "stack", "k").problems] == [
        "service/shop_web/requests",
        BROKEN_TARGET,
    ]

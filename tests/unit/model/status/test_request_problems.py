"""Which problem the failing requests of a service follow from."""

from dataclasses import replace

import pytest

from orch_model.backups.causes import Cause
from orch_model.status.backup_problems import BROKEN_TARGET
from orch_model.status.explanation import explain
from orch_model.status.problem import ClusterProblem, Severity
from orch_model.status.problems import find_problems
from orch_model.status.request_problems import link_starved_checks, request_problems
from orch_model.status.service_wording import rolled_back
from orch_model.status.snapshot import Snapshot
from orch_proto.objects_pb2 import (
    CAUSE_FAILING_REQUESTS,
    NODE_STATE_DOWN,
    ROLLOUT_PHASE_SUCCEEDED,
    FailingRoute,
    Service,
    Stack,
)
from orch_proto.types_pb2 import TASK_FINDING_THROTTLED
from support.status.snapshots import MINUTE, NOW, healthy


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


def test_the_advised_logs_are_those_of_the_whole_pod() -> None:
    """Its main service has the route, but any member may be the one that answers."""
    snapshot = failing()
    snapshot.services["api"].spec.task.container.namespaces.network = "service:shop_web"
    snapshot.services["mailer"].spec.task.container.namespaces.network = "service:shop_api"
    (problem,) = request_problems(snapshot)
    assert problem.command == "orch logs --tail 20 shop_web shop_api shop_mailer"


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
    assert [each.key for each in explain(snapshot, "stack", "k", find_problems(snapshot)).problems] == [
        "service/shop_web/requests",
        BROKEN_TARGET,
    ]


@pytest.mark.parametrize("state", ["is scaled to 0", "was removed", "idle", "optional"])
def test_a_dependency_that_is_not_there_is_named(state: str) -> None:
    """One that is idle or optional may well be absent."""
    snapshot = failing()
    snapshot.services["s"].spec.depends_on[0].required = state != "optional"
    snapshot.services["api"].spec.mode.replicated.replicas = 0
    snapshot.services["api"].idle_since_unix_ms = NOW if state == "idle" else 0
    if state == "was removed":
        snapshot = replace(snapshot, services={"s": snapshot.services["s"]})
    (problem,) = request_problems(snapshot)
    assert problem.cause.endswith("or above" if state in ("idle", "optional") else f"shop_api {state}")


@pytest.mark.parametrize(("free", "minutes"), [(0, 1), (0, 600), (7, 1)])
def test_errors_follow_from_a_full_disk(free: int, minutes: int) -> None:
    """A disk with room explains nothing, and an old warning must not swallow the notification."""
    snapshot = failing()
    node = snapshot.nodes[next(iter(snapshot.tasks.values())).node_id]
    capacity = {"resource": "space", "path": "/var", "used": 100 - free, "free": free}
    node.description.resource_pressures.add(capacity=capacity, since_unix_ms=NOW - minutes * MINUTE)
    problem = find_problems(snapshot)[0]
    assert ("disk" in problem.cause) == (not free)
    assert problem.caused_by == (f"node/{node.id}/space/0" if (free, minutes) == (0, 1) else "")


def test_the_health_check_of_a_starved_service_is_the_same_story() -> None:
    """So is the update that it pauses."""
    snapshot = failing()
    snapshot.services["s"].failing_routes[0].finding = TASK_FINDING_THROTTLED
    health = ClusterProblem("service/shop_web/health", Severity.CRITICAL, "service", "shop_web", "", "", stack="shop")
    update = replace(health, key="service/shop_web/update", caused_by=health.key)
    others = link_starved_checks(snapshot, [health, update])
    (problem,) = request_problems(snapshot, others)
    assert ("CPU limit" in problem.cause, problem.caused_by, others[0].caused_by) == (True, "", problem.key)


def test_a_sidecar_is_not_blamed_for_the_rollback_of_its_pod() -> None:
    snapshot = healthy()
    sidecar = snapshot.services["s"]
    sidecar.rollout.rolls_with_pod = True
    sidecar.spec.task.container.namespaces.network = "service:proxy"
    assert rolled_back(snapshot, sidecar, None).cause == "the new revision of its pod with proxy failed"


def test_a_recent_update_is_not_blamed_for_the_outage_of_a_database() -> None:
    """Its rollback would undo a good release, and change nothing."""
    snapshot = failing()
    web = snapshot.services["s"]
    web.previous.phase = ROLLOUT_PHASE_SUCCEEDED
    web.rollout.update.started_at_unix_ms = NOW - MINUTE
    web.failing_routes[0].spec_versions.append(web.spec_version)
    (alone,) = request_problems(snapshot)
    assert "rollback" in alone.advice
    outage = ClusterProblem("service/shop_db/volume", Severity.CRITICAL, "service", "shop_db", "", "", stack="shop")
    (consequence,) = request_problems(snapshot, [outage])
    assert "rollback" not in consequence.advice
    assert consequence.repair is None


@pytest.mark.parametrize(
    ("change", "command"),
    [
        (Service(stopped_since_unix_ms=NOW), "orch stack start"),
        (Service(), "orch service scale shop_web=1"),
    ],
)
def test_a_route_without_tasks_names_the_command_that_starts_them(change: Service, command: str) -> None:
    """A stopped service needs another command than a service that is scaled to 0."""
    snapshot = failing()
    web = snapshot.services["s"]
    web.failing_routes[0].cause, web.spec.mode.replicated.replicas = FailingRoute.CAUSE_NO_TASK, 0
    web.MergeFrom(change)
    (problem,) = request_problems(snapshot)
    assert command in problem.advice


@pytest.mark.parametrize(("topic", "is_cause"), [("placement", True), ("update", False), ("maximum", False)])
def test_a_route_without_tasks_follows_from_a_warning_about_missing_tasks(topic: str, *, is_cause: bool) -> None:
    """A paused update and the limit of autoscaling take no task away."""
    snapshot = failing()
    snapshot.services["s"].failing_routes[0].cause = FailingRoute.CAUSE_NO_TASK
    other = ClusterProblem(f"service/shop_web/{topic}", Severity.WARNING, "service", "shop_web", "", "", stack="shop")
    (problem,) = request_problems(snapshot, [other])
    assert problem.caused_by == (other.key if is_cause else "")


def test_errors_follow_from_the_update_that_they_have_failed() -> None:
    """The user gets one notification, which offers the rollback."""
    snapshot = failing()
    snapshot.services["s"].rollout.evaluation.cause = CAUSE_FAILING_REQUESTS
    requests, update = find_problems(snapshot)
    assert (requests.caused_by, update.command) == (update.key, "orch rollback shop_web")


def test_a_restart_is_advised_only_for_an_application_that_hangs() -> None:
    """An application that answers with errors has logged them, so the advice is to read its output."""
    snapshot = failing()
    for cause, is_advised in ((FailingRoute.CAUSE_NO_ANSWER, True), (FailingRoute.CAUSE_ERROR_STATUS, False)):
        snapshot.services["s"].failing_routes[0].cause = cause
        (problem,) = request_problems(snapshot)
        assert ("orch service restart shop_web" in problem.advice) == is_advised

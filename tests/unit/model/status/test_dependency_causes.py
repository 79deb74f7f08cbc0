"""A proxy that fails because of a service that it depends on is not blamed for that."""

from dataclasses import replace

import pytest

from orch_model.status.explanation import explain
from orch_model.status.snapshot import Snapshot
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import NODE_STATE_DOWN, FailingRoute, Node, Service, Task
from support.status.snapshots import MINUTE, NOW, by_key, healthy, in_stack, restarting

SYMPTOMS = ("crash", "health", "requests")


def proxy_with_api(symptom: str) -> Snapshot:
    """Returns a stack whose proxy `web` fails. It depends on `api`, whose task `a` has just been started."""
    if symptom == "requests":
        snapshot = healthy()
        snapshot.services["s"].failing_routes.add(
            host="a.test", cause=FailingRoute.CAUSE_ERROR_STATUS, error_percent=100, since_unix_ms=NOW
        )
    else:
        snapshot = restarting(types.FAILURE_REASON_UNHEALTHY if symptom == "health" else types.FAILURE_REASON_EXIT_CODE)
    snapshot.services["s"].spec.depends_on.add(service="api", required=True)
    api = Service(id="api", spec={"annotations": {"name": "api"}, "mode": {"replicated": {"replicas": 1}}})
    task = Task(id="a", service_id="api", service_name="api", slot=1, node_id="n4", running_since_unix_ms=NOW)
    task.desired_state = task.status.state = types.TASK_STATE_RUNNING
    task.meta.created_at_unix_ms = NOW
    node = Node()
    node.CopyFrom(snapshot.nodes["n3"])
    node.id, node.description.hostname = "n4", "node-4"
    nodes, services = {**snapshot.nodes, "n4": node}, {**snapshot.services, "api": api}
    return in_stack(replace(snapshot, nodes=nodes, services=services, tasks={**snapshot.tasks, "a": task}))


@pytest.mark.parametrize("symptom", SYMPTOMS)
@pytest.mark.parametrize(
    ("state", "reason"),
    [(types.TASK_STATE_STARTING, "is still starting"), (types.TASK_STATE_RUNNING, "has not opened a port yet")],
)
def test_a_starting_dependency_is_named(symptom: str, state: types.TaskState.ValueType, reason: str) -> None:
    """A running task that has opened no port yet may still be starting too."""
    snapshot = proxy_with_api(symptom)
    snapshot.tasks["a"].status.state = state
    (problem,) = by_key(snapshot).values()
    assert problem.cause.endswith(f"because its dependency api {reason}")
    assert "api" in problem.advice


@pytest.mark.parametrize("symptom", SYMPTOMS)
def test_a_dependency_that_is_down_is_the_cause(symptom: str) -> None:
    """There is one root cause, which `orch explain` shows for the proxy too."""
    snapshot = proxy_with_api(symptom)
    snapshot.nodes["n4"].status.state, snapshot.nodes["n4"].status.since_unix_ms = NODE_STATE_DOWN, NOW - 60 * MINUTE
    problems = by_key(snapshot)
    proxy = problems[f"service/web/{symptom}"]
    assert "its dependency api is down" in proxy.cause
    assert problems[proxy.caused_by].name == "api"
    assert [each.key for each in problems.values() if not each.caused_by] == ["node/n4"]
    assert "api" in [each.name for each in explain(snapshot, "service", "s", list(problems.values())).problems]


@pytest.mark.parametrize("symptom", SYMPTOMS)
@pytest.mark.parametrize("has_finished", [False, True])
def test_a_working_dependency_is_not_blamed(symptom: str, *, has_finished: bool) -> None:
    """It listens on a port, or it is a set-up service that has finished."""
    snapshot = proxy_with_api(symptom)
    task = snapshot.tasks["a"]
    if has_finished:
        snapshot.services["api"].spec.task.restart.condition = types.RESTART_CONDITION_ON_FAILURE
        task.desired_state, task.status.state = types.TASK_STATE_SHUTDOWN, types.TASK_STATE_COMPLETE
    else:
        task.status.listening_ports.append(8080)
    (problem,) = by_key(snapshot).values()
    assert "api" not in problem.cause

"""How `orch status` shows the problems that the leader's network checks have stored."""

from dataclasses import replace

import pytest

from orch_model.status.blocked_traffic import hide_port_owners
from orch_model.status.explanation import explain
from orch_model.status.problem import Severity
from orch_model.status.problems import find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto.objects_pb2 import NODE_STATE_DOWN, FailingRoute, NetworkProblem, Stack
from support.status.snapshots import NOW, healthy


def blocked(subject: str, *node_ids: str) -> Snapshot:
    """Returns a cluster with a network problem, in which the stack `shop` has a task on each of two nodes."""
    snapshot = healthy(replicas=2)
    snapshot.services["s"].stack_id = "k"
    for task, node_id in zip(snapshot.tasks.values(), ("n1", "n2"), strict=True):
        task.node_id = node_id
    problem = NetworkProblem(key="blocked", subject=subject, summary="is blocked", node_ids=node_ids, command="fix")
    for node_id in node_ids:
        snapshot.nodes[node_id].network_problems.append(problem)
    return replace(snapshot, stacks={"k": Stack(id="k", annotations={"name": "shop"})})


def test_a_blocked_path_is_listed_once_and_explains_both_nodes() -> None:
    """It is critical for a stack that needs the path."""
    snapshot = blocked("overlay", "n1", "n2")
    (problem,) = find_problems(snapshot)
    assert (problem.severity, problem.command) == (Severity.CRITICAL, "fix")
    assert problem.affected({"shop", "other"}) == {"shop"}
    for node_id in ("n1", "n2"):
        assert list(explain(snapshot, "node", node_id, find_problems(snapshot)).problems) == [problem]


def test_a_blocked_path_that_no_stack_needs_is_a_warning() -> None:
    """All tasks are on one node."""
    snapshot = blocked("overlay", "n1", "n2")
    for task in snapshot.tasks.values():
        task.node_id = "n1"
    (problem,) = find_problems(snapshot)
    assert (problem.severity, problem.impact) == (Severity.WARNING, None)


def test_a_problem_is_hidden_while_a_node_is_down_and_after_its_removal() -> None:
    """The other node still stores the problem."""
    snapshot = blocked("overlay", "n1", "n2")
    removed = replace(snapshot, nodes={"n1": snapshot.nodes["n1"]}, tasks={})
    snapshot.nodes["n2"].status.state = NODE_STATE_DOWN
    assert "blocked" not in {each.key for each in (*find_problems(snapshot), *find_problems(removed))}


@pytest.mark.parametrize(
    ("subject", "cause", "caused_by"),
    [
        ("proxy", FailingRoute.CAUSE_CONNECTION, "blocked"),
        ("proxy", FailingRoute.CAUSE_ERROR_STATUS, ""),
        ("overlay", FailingRoute.CAUSE_NO_ANSWER, "blocked"),
        ("ports", FailingRoute.CAUSE_CONNECTION, ""),
    ],
)
def test_blocked_requests_are_not_blamed_on_the_application(
    subject: str, cause: FailingRoute.Cause.ValueType, caused_by: str
) -> None:
    """An error status, however, proves that the proxy has reached the application."""
    snapshot = blocked(subject, "n1")
    snapshot.services["s"].failing_routes.add(host="a.test", cause=cause, error_percent=100, since_unix_ms=NOW)
    (problem,) = (each for each in find_problems(snapshot) if each.key.endswith("/requests"))
    assert problem.caused_by == caused_by
    assert problem.command.startswith("orch logs") == (not caused_by)


def test_a_team_does_not_learn_whose_ports_are_closed() -> None:
    """The summary names services, and the advice has their ports."""
    node = blocked("ports", "n1").nodes["n1"]
    node.network_problems[0].summary = node.network_problems[0].advice = "5432/tcp (bank_db)"
    hide_port_owners(node)
    assert "bank" not in str(node)
    assert len(node.network_problems) == 1

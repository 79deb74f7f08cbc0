"""The reasons for decisions about pods, moves and devices reach events, explanations, problems and the web UI."""

from typing import Any

from orch_gateway.web.rows import RowTables
from orch_manager.events.derivation import _service_facts, _task_facts
from orch_model.services import rebalance_moves
from orch_model.status.explanation import explain
from orch_model.status.problems import find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import JobRun, Service, Task


def _service(name: str, target: str = "", replicas: int = 1) -> Service:
    service = Service(id=name, spec={"annotations": {"name": name}, "mode": {"replicated": {"replicas": replicas}}})
    service.spec.task.container.namespaces.network = target and f"service:{target}"
    return service


def _task(service: str, state: Any = types.TASK_STATE_RUNNING, **fields: Any) -> Task:
    task = Task(id="t", service_id=service, service_name=service, slot=1, node_id="n", desired_state=state, **fields)
    task.status.state = state
    return task


def _snapshot(*items: Service | Task) -> Snapshot:
    services = {item.id: item for item in items if isinstance(item, Service)}
    return Snapshot(1, services=services, tasks={item.id: item for item in items if isinstance(item, Task)})


def _steps(snapshot: Snapshot, service: str) -> str:
    return "\n".join(step.text for step in explain(snapshot, "service", service).steps)


def _web_ui(snapshot: Snapshot) -> Any:
    rows = RowTables()
    rows.update(snapshot, "")
    return rows.everything()


def test_the_members_of_a_pod_name_each_other() -> None:
    """Otherwise nothing says why a sidecar has its nodes and its count."""
    snapshot = _snapshot(_service("web"), _service("side", "web"))
    assert "beside each task of web" in _steps(snapshot, "side")
    assert "together with side" in _steps(snapshot, "web")
    assert _web_ui(snapshot)["services"]["side"]["mainService"] == "web"
    facts = _service_facts(_service("side", "web"), _service("side", "web", 2), by_user=False)
    assert [reason for _, _, reason in facts] == ["from 1 to 2, with its main service web"]


def test_a_sidecar_that_stops_with_its_target_says_so() -> None:
    """The event is more than a detail, because the sidecar's own history has no other cause for it."""
    old, new = _task("side"), _task("side", target_task_id="p")
    new.desired_state, new.status.message = types.TASK_STATE_SHUTDOWN, "it follows its main service web"
    assert [reason for level, _, reason in _task_facts(old, new) if level] == ["it follows its main service web"]


def test_a_sidecar_without_its_target_is_a_problem_at_once() -> None:
    """Waiting does not bring the target back."""
    side = _service("side", "web")
    side.rollout.wait.message, side.rollout.wait.since_unix_ms = "waits for its main service web, which was removed", 1
    assert [each.summary for each in find_problems(_snapshot(side)) if each.name == "side"] == [
        "has lost its main service (0 of 1 replica running)"
    ]
    assert not [each for each in find_problems(_snapshot(side, _service("web"))) if each.name == "side"]


def test_a_task_names_its_devices() -> None:
    """That answers who has the GPU that another task waits for."""
    devices = [{"name": "nvidia.com/gpu=1"}]
    snapshot = _snapshot(_service("train"), _task("train", assigned_devices=devices))
    assert "has nvidia.com/gpu=1" in _steps(snapshot, "train")
    assert _web_ui(snapshot)["tasks"]["t"]["reason"] == "has nvidia.com/gpu=1"
    assigned = _task("train", types.TASK_STATE_ASSIGNED, assigned_devices=devices)
    facts = _task_facts(_task("train", types.TASK_STATE_PENDING), assigned)
    assert [reason for level, _, reason in facts if level] == ["nvidia.com/gpu=1"]


def test_the_web_ui_says_why_a_moved_task_ended() -> None:
    """It did not just finish."""
    move = {"state": rebalance_moves.LEAVING, "node_name": "node-2", "reason": "node-1 has 4 replicas"}
    snapshot = _snapshot(_service("web"), _task("web", types.TASK_STATE_SHUTDOWN, move=move))
    assert "rebalance moves it to node-2" in _web_ui(snapshot)["tasks"]["t"]["reason"]


def test_a_late_run_says_why_it_starts() -> None:
    """Only a run that starts on time is a detail."""
    for started_ms, is_notable in ((61_000, False), (600_000, True)):
        run = JobRun(number=1, due_unix_ms=60_000, started_at_unix_ms=started_ms)
        facts = _service_facts(Service(), Service(job_status={"runs": [run]}), by_user=False)
        assert [bool(level) for level, _, _ in facts] == [is_notable]

"""What the gateway remembers of the tasks in log streams."""

import pytest

from orch import Principal, UserRole
from orch_gateway.docker.swarm.logged_tasks import LoggedTasks
from orch_proto.node_pb2 import LogLine


def test_a_client_neither_sees_nor_displaces_the_tasks_of_another() -> None:
    """Each client has its own limit."""
    logged, ann, eve = LoggedTasks(), Principal("ann", UserRole.READ), Principal("eve", UserRole.READ, "eve")
    logged.note(ann, "shop", [LogLine(task_id="web", slot=2)])
    logged.note(eve, "flood", (LogLine(task_id=str(number)) for number in range(20_000)))
    assert [name for name in ("web", "0", "19999") if logged.as_removed(eve, name)] == ["19999"]
    task = logged.as_removed(ann, "web")
    assert task is not None
    assert (task.service_id, task.slot) == ("shop", 2)


def test_clients_that_only_inspect_tasks_displace_nobody() -> None:
    """Only readers of logs count towards the limit on clients."""
    logged, ann = LoggedTasks(), Principal("ann", UserRole.READ)
    others = [Principal(f"user{number}", UserRole.READ) for number in range(16)]
    logged.note(ann, "shop", [LogLine(task_id="web")])
    assert not any(logged.as_removed(other, "web") for other in others)
    assert logged.as_removed(ann, "web")
    for other in others:
        logged.note(other, "shop", [LogLine(task_id="web")])
    assert not logged.as_removed(ann, "web")


def test_a_task_is_forgotten_after_its_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("orch_gateway.docker.swarm.logged_tasks._KEEP_S", -1)
    logged, ann = LoggedTasks(), Principal("ann", UserRole.READ)
    logged.note(ann, "shop", [LogLine(task_id="web")])
    assert not logged.as_removed(ann, "web")

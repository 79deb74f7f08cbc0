"""What the gateway remembers of the tasks in log streams."""

from orch import Principal, UserRole
from orch_gateway.docker.swarm.logged_tasks import LoggedTasks
from orch_proto.node_pb2 import LogLine


def test_a_client_neither_sees_nor_displaces_the_tasks_of_another() -> None:
    """Each client has its own limit."""
    logged, ann, eve = LoggedTasks(), Principal("ann", UserRole.READ), Principal("eve", UserRole.READ, "eve")
    logged.note(ann, "shop", [LogLine(task_id="web", slot=2)])
    logged.note(eve, "flood", (LogLine(task_id=str(number)) for number in range(2000)))
    assert [name for name in ("web", "0", "1999") if logged.as_removed(eve, name)] == ["1999"]
    task = logged.as_removed(ann, "web")
    assert task is not None
    assert (task.service_id, task.slot) == ("shop", 2)

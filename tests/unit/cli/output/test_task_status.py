"""How task lists read a task's status."""

from orch_cli.output.tasks import current_state, task_reason
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TASK_STATE_RUNNING, TaskStatus


def columns(**fields: object) -> tuple[str, str]:
    """Returns the state and error columns of a running task with these status fields."""
    task = Task(status=TaskStatus(state=TASK_STATE_RUNNING, **fields))
    return current_state(task, None, 0), task_reason(task)


def test_columns_come_from_fields() -> None:
    """The wording of the message does not affect the state or the notice."""
    assert columns(message="a; b", notice="no limit", paused=True) == ("Running (paused)", "no limit")
    assert columns(message="paused", notice="") == ("Running", "")

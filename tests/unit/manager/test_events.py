"""The events that status changes of a running task produce."""

import pytest

from orch_manager.events.derivation import _task_facts
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TaskStatus


@pytest.mark.parametrize(
    ("old", "new", "action"),
    [
        (TaskStatus(), TaskStatus(paused=True), "paused"),
        (TaskStatus(paused=True), TaskStatus(), "resumed"),
        (TaskStatus(oom_kills=1), TaskStatus(oom_kills=2), "out of memory"),
        (TaskStatus(), TaskStatus(limits={"version": 2}), "limits changed"),
        (TaskStatus(), TaskStatus(message="removed: by an admin"), "status changed"),
        (TaskStatus(oom_kills=1), TaskStatus(), ""),
    ],
)
def test_actions_come_from_fields(old: TaskStatus, new: TaskStatus, action: str) -> None:
    """The text of an agent's message never determines the action."""
    assert "".join(fact[1] for fact in _task_facts(Task(id="t", status=old), Task(id="t", status=new))) == action

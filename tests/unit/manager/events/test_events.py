"""The events that status changes of a running task produce."""

import pytest

from orch_manager.events.derivation import EventDeriver, _task_facts
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import ROLLOUT_PHASE_SUCCEEDED, Stack, Task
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


def test_a_returning_node_does_not_fail_the_tasks_that_were_replaced() -> None:
    """Its outage has been reported already."""
    lost = TaskStatus(state=types.TASK_STATE_FAILED, reason=types.FAILURE_REASON_LOST)
    for desired, is_notable in ((types.TASK_STATE_RUNNING, True), (types.TASK_STATE_SHUTDOWN, False)):
        old, new = (Task(id="t", desired_state=desired, status=status) for status in (TaskStatus(), lost))
        assert [bool(level) for level, _, _ in _task_facts(old, new)] == [is_notable]


def test_a_memory_kill_says_so_once() -> None:
    """The agent's notice repeats the action."""
    status = TaskStatus(oom_kills=1, notice="out of memory: a process of the container was killed")
    assert [reason for _, _, reason in _task_facts(Task(id="t"), Task(id="t", status=status))] == [
        "a process was killed"
    ]


def test_a_stack_without_services_has_not_succeeded_yet() -> None:
    """`docker stack deploy` creates the networks first."""
    stack = Stack(id="s", current={"number": 1, "phase": ROLLOUT_PHASE_SUCCEEDED})
    assert [action for level, action, _ in EventDeriver()._stack_facts(Stack(), stack) if level] == ["deployed"]

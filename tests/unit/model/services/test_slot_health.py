"""Every slot has exactly one class, and a task that shows it."""

import pytest

from orch_manager.state.task_states import COMPLETE, FAILED, PENDING, READY, RUNNING, SHUTDOWN, STARTING
from orch_model.services.slot_health import SlotClass, SlotCriteria, classify_slot
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import RESTART_CONDITION_NONE, TaskState

HOUR_MS = 3_600_000


def slot(*states: TaskState.ValueType, delay_ms: int = 0) -> list[Task]:
    """Returns the successive tasks of a slot, in which each task is the restart of the one before."""
    tasks = []
    for number, state in enumerate(states):
        task = Task(id=str(number), slot=1, node_id="node", restart_count=number)
        task.desired_state = SHUTDOWN if state > RUNNING else RUNNING
        task.status.state, task.spec.restart.delay_ms = state, delay_ms
        task.status.timestamp_unix_ms = number
        tasks.append(task)
    return tasks


@pytest.mark.parametrize(
    ("tasks", "kind", "crashed"),
    [
        (slot(PENDING), SlotClass.PENDING, None),
        (slot(STARTING), SlotClass.STARTING, None),
        (slot(RUNNING), SlotClass.HEALTHY, None),
        (slot(FAILED, FAILED, RUNNING), SlotClass.HEALTHY, None),
        (slot(FAILED, READY), SlotClass.RESTARTING, "0"),
        (slot(COMPLETE, READY), SlotClass.RESTARTING, "0"),
        (slot(FAILED, FAILED, READY), SlotClass.CRASH_LOOPING, "1"),
        (slot(FAILED, FAILED, READY)[2:], SlotClass.CRASH_LOOPING, None),
        (slot(COMPLETE, COMPLETE, READY, delay_ms=HOUR_MS), SlotClass.COMPLETED, None),
        (slot(COMPLETE, FAILED, READY, delay_ms=HOUR_MS), SlotClass.CRASH_LOOPING, "1"),
    ],
)
def test_a_slot_is_classified_by_its_live_task(tasks: list[Task], kind: SlotClass, crashed: str | None) -> None:
    """The history only says whether the task follows a crash, and which."""
    found = classify_slot(tasks, Service(), SlotCriteria())
    assert found is not None
    assert (found.kind, found.task, found.crashed.id if found.crashed else None) == (kind, tasks[-1], crashed)


@pytest.mark.parametrize(("state", "kind"), [(COMPLETE, SlotClass.COMPLETED), (FAILED, SlotClass.FAILED)])
def test_an_empty_slot_has_a_class_only_if_it_stays_empty(state: TaskState.ValueType, kind: SlotClass) -> None:
    """The restart policy decides that."""
    service, tasks = Service(), slot(state)
    assert classify_slot(tasks, service, SlotCriteria()) is None
    service.spec.task.restart.condition = RESTART_CONDITION_NONE
    assert classify_slot(tasks, service, SlotCriteria()) == (kind, tasks[0], None)


@pytest.mark.parametrize(
    ("criteria", "kind"),
    [
        (SlotCriteria(), SlotClass.HEALTHY),
        (SlotCriteria(is_down=lambda _: True), SlotClass.UNREACHABLE),
        (SlotCriteria(is_steady=lambda _: False), SlotClass.STARTING),
        (SlotCriteria(is_relevant=lambda task: task.id == "new"), SlotClass.PENDING),
    ],
)
def test_callers_differ_only_in_their_criteria(criteria: SlotCriteria, kind: SlotClass) -> None:
    """Here an old task serves, while its start-first replacement waits for a node."""
    tasks = [*slot(RUNNING), *slot(PENDING)]
    tasks[1].id = "new"
    found = classify_slot(tasks, Service(), criteria)
    assert found is not None
    assert found.kind is kind

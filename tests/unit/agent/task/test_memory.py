"""Long-lived protobuf messages do not grow with the number of writes. Their memory is freed only as a whole."""

import resource
from collections.abc import Callable
from pathlib import Path

from orch_agent.assignments import Assignments
from orch_agent.task.health import HealthView
from orch_agent.task.status import StatusTracker
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Task
from support.process_state import in_child

TEXT = "x" * 4000
ROUNDS = 5000


def assert_flat(write: Callable[[int], object]) -> None:
    """Asserts that the process keeps less than half of the text that the calls write."""

    def resident_bytes() -> int:
        return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()

    before = resident_bytes()
    for number in range(ROUNDS):
        write(number)
    assert resident_bytes() - before < ROUNDS * len(TEXT) / 2


@in_child
def test_a_status_keeps_only_its_latest_texts() -> None:
    """Neither the output of earlier probes nor earlier messages stay in memory."""
    tracker = StatusTracker(Task(id="task"), lambda *_: None, record=None, existing=None)
    tracker.advance(types.TASK_STATE_RUNNING, "started")
    assert_flat(lambda _: tracker.record_health(HealthView(last_output=TEXT)))
    assert_flat(lambda number: tracker.record_port_problem(f"{number}{TEXT}"))


@in_child
def test_an_assigned_object_does_not_keep_its_set() -> None:
    """A removed secret is freed although a task that arrived with it stays."""
    assignments = Assignments()

    def assign(number: int) -> None:
        received = dispatcher.AssignmentSet(type=dispatcher.ASSIGNMENT_SET_TYPE_INCREMENTAL)
        received.changes.add().assignment.task.id = str(number)
        secret = received.changes.add().assignment.secret
        secret.id, secret.spec.data = "secret", TEXT.encode() * 2
        assignments.apply(received)

    assert_flat(assign)

"""Applying assignment sets."""

import pytest

from orch_agent.assignments import Assignments, AssignmentSequenceError
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import objects_pb2 as objects

COMPLETE = dispatcher.ASSIGNMENT_SET_TYPE_COMPLETE
INCREMENTAL = dispatcher.ASSIGNMENT_SET_TYPE_INCREMENTAL


def put(task_id: str) -> dispatcher.AssignmentChange:
    return dispatcher.AssignmentChange(
        action=dispatcher.ASSIGNMENT_ACTION_UPDATE, assignment=dispatcher.Assignment(task=objects.Task(id=task_id))
    )


def remove(task_id: str) -> dispatcher.AssignmentChange:
    return dispatcher.AssignmentChange(
        action=dispatcher.ASSIGNMENT_ACTION_REMOVE, assignment=dispatcher.Assignment(task=objects.Task(id=task_id))
    )


def test_complete_set_replaces_all_assignments() -> None:
    """After a COMPLETE set, only its tasks are assigned, and the delta lists the removed ones."""
    assignments = Assignments()
    assignments.apply(dispatcher.AssignmentSet(type=COMPLETE, results_in="1", changes=[put("a"), put("b")]))
    delta = assignments.apply(dispatcher.AssignmentSet(type=COMPLETE, results_in="2", changes=[put("b"), put("c")]))
    assert delta is not None
    assert set(assignments.assigned.tasks) == {"b", "c"}
    assert delta.tasks == {"b", "c"}
    assert delta.tasks_removed == {"a"}


def test_incremental_sets_must_be_in_sequence() -> None:
    """An INCREMENTAL set for a different state is rejected and changes nothing."""
    assignments = Assignments()
    assignments.apply(dispatcher.AssignmentSet(type=COMPLETE, results_in="1", changes=[put("a")]))
    with pytest.raises(AssignmentSequenceError):
        assignments.apply(
            dispatcher.AssignmentSet(type=INCREMENTAL, applies_to="7", results_in="8", changes=[remove("a")])
        )
    assert set(assignments.assigned.tasks) == {"a"}
    delta = assignments.apply(
        dispatcher.AssignmentSet(type=INCREMENTAL, applies_to="1", results_in="2", changes=[remove("a"), put("b")])
    )
    assert delta is not None
    assert set(assignments.assigned.tasks) == {"b"}
    assert delta.tasks_removed == {"a"}


def test_multipart_set_is_applied_with_its_last_part() -> None:
    """A multipart set has no effect before its last part, and an interrupted one is discarded."""
    assignments = Assignments()
    assert assignments.apply(dispatcher.AssignmentSet(type=COMPLETE, changes=[put("a")], more=True)) is None
    assert not assignments.assigned.tasks
    assignments.reset()
    assert assignments.apply(dispatcher.AssignmentSet(type=COMPLETE, changes=[put("b")], more=True)) is None
    delta = assignments.apply(dispatcher.AssignmentSet(type=COMPLETE, results_in="1", changes=[put("c")]))
    assert delta is not None
    assert set(assignments.assigned.tasks) == {"b", "c"}


def test_remove_and_add_in_one_set_is_an_update() -> None:
    """A task that one set removes and adds again stays assigned and is not reported as removed."""
    assignments = Assignments()
    assignments.apply(dispatcher.AssignmentSet(type=COMPLETE, results_in="1", changes=[put("a")]))
    delta = assignments.apply(
        dispatcher.AssignmentSet(type=INCREMENTAL, applies_to="1", results_in="2", changes=[remove("a"), put("a")])
    )
    assert delta is not None
    assert delta.tasks == {"a"}
    assert delta.tasks_removed == set()


def test_unknown_kinds_are_refused() -> None:
    """An assignment of an unknown kind is not silently skipped."""
    with pytest.raises(AssignmentSequenceError):
        Assignments().apply(dispatcher.AssignmentSet(type=COMPLETE, changes=[dispatcher.AssignmentChange()]))

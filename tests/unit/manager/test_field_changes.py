"""How a plan shows changed fields."""

from __future__ import annotations

from orch_manager.control.stacks.changes import field_changes
from orch_proto.types_pb2 import FAILURE_ACTION_ROLLBACK, UPDATE_ORDER_START_FIRST, UpdateConfig


def test_enum_values_are_shown_as_in_a_stack_file() -> None:
    """A value has no type prefix, and an unset one is empty."""
    new = UpdateConfig(failure_action=FAILURE_ACTION_ROLLBACK, order=UPDATE_ORDER_START_FIRST)
    view = [(change.old_value, change.new_value) for change in field_changes(UpdateConfig(), new)]
    assert view == [("", "rollback"), ("", "start-first")]

"""How events are put into words."""

import pytest

from orch_model.events import describe_event
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ClusterEvent


@pytest.mark.parametrize(
    ("action", "text"),
    [
        ("faulted", "has a reconcile error"),
        ("fault cleared", "no longer has a reconcile error"),
        ("left behind", "was marked as orphaned"),
    ],
)
def test_stored_actions_are_shown_in_current_terms(action: str, text: str) -> None:
    """Events keep the actions that 0.2.0 stores, but users read the terms that the rest of orch uses."""
    assert describe_event(ClusterEvent(kind=types.OBJECT_KIND_SERVICE, action=action)) == text

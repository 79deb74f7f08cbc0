"""The host name that a node reports instead of its registered one, before and after the conversion."""

import pytest

from compatibility.old_states import OldState
from orch_manager.dispatcher.node_status import write_down, write_ready
from orch_proto import defaults
from orch_proto.objects_pb2 import NODE_STOP_REASON_NONE, Node, NodeDescription, NodeStatus
from orch_rpc.errors import FailedPrecondition

OLD_NOTICE = "it reports the host name {}; only an administrator can rename it: orch node update --hostname"


def status_of(state: OldState) -> NodeStatus:
    node = state.get(Node, "n1")
    assert node is not None
    assert node.description.hostname == "n1"
    return node.status


def report(state: OldState, hostname: str) -> NodeStatus:
    state.write(lambda transaction: write_ready(transaction, "n1", NodeDescription(hostname=hostname), ""))
    return status_of(state)


@pytest.mark.parametrize(
    ("message", "reported"),
    [
        (OLD_NOTICE.format("web-1.example"), "web-1.example"),
        ("it reports an invalid host name, which is ignored", ""),
        ("no heartbeat for 15 s", ""),
    ],
)
def test_the_conversion_takes_the_name_from_the_message(message: str, reported: str) -> None:
    """The message itself stays."""
    state = OldState()
    status_of(state).message = message
    state.convert()
    assert status_of(state) == NodeStatus(message=message, reported_hostname=reported)


def test_the_conversion_drops_an_outdated_notice() -> None:
    """An administrator has given the node the reported name during the upgrade."""
    state = OldState()
    status_of(state).message = OLD_NOTICE.format("n1")
    state.convert()
    assert status_of(state) == NodeStatus()


def test_the_name_is_not_stored_before_the_conversion() -> None:
    """A worker cannot make the leader write a field that would stop the managers of 0.1.0."""
    state = OldState()
    assert not report(state, "other").reported_hostname
    state.convert()
    assert status_of(state).reported_hostname == "other"


def test_a_worker_can_store_only_a_valid_name_and_gains_nothing() -> None:
    """It is not renamed, cannot be found by that name, and the name goes with its notice."""
    state = OldState()
    state.convert()
    assert not report(state, "a; run \x1b[2J").reported_hostname
    with pytest.raises(FailedPrecondition):
        report(state, "a" * (defaults.NODE_TEXT_LENGTH + 1))
    assert report(state, "n2").reported_hostname == "n2"
    assert [node.id for node in state.find(Node, alias="n2")] == ["n2"]
    state.write(lambda transaction: write_down(transaction, "n1", "no heartbeat", NODE_STOP_REASON_NONE))
    assert not status_of(state).reported_hostname

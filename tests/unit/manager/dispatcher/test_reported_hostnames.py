"""The host name that a node reports instead of its registered one."""

import pytest

from orch_manager.dispatcher.node_status import write_down, write_ready
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState, Transaction
from orch_proto import defaults
from orch_proto.objects_pb2 import NODE_STOP_REASON_NONE, Node, NodeDescription, NodeStatus
from orch_rpc.errors import FailedPrecondition


def status_of(state: PendingState) -> NodeStatus:
    node = state.get(Node, "n1")
    assert node is not None
    assert node.description.hostname == "n1"
    return node.status


def report(state: PendingState, hostname: str) -> NodeStatus:
    write_ready(Transaction(state, 0), "n1", NodeDescription(hostname=hostname), "")
    return status_of(state)


def test_a_worker_can_store_only_a_valid_name_and_gains_nothing() -> None:
    """It is not renamed, cannot be found by that name, and the name goes with its notice."""
    stored = State()
    for name in ("n1", "n2"):
        stored.put(Node(id=name, description={"hostname": name}))
    state = PendingState(stored)
    assert not report(state, "a; run \x1b[2J").reported_hostname
    with pytest.raises(FailedPrecondition):
        report(state, "a" * (defaults.NODE_TEXT_LENGTH + 1))
    assert report(state, "n2").reported_hostname == "n2"
    assert [node.id for node in state.find(Node, alias="n2")] == ["n2"]
    write_down(Transaction(state, 0), "n1", "no heartbeat", NODE_STOP_REASON_NONE)
    assert not status_of(state).reported_hostname

"""The ports that orch keeps for itself."""

from __future__ import annotations

import pytest

from orch_manager.admission.ports import PortCheck
from orch_manager.state import task_states
from orch_manager.store.tables import State
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER, ServiceSpec
from orch_rpc.errors import FailedPrecondition


def test_a_web_ui_that_is_off_reserves_no_port() -> None:
    """A container can start with a random port, although that has the number 0 like the web UI's."""
    state = State()
    state.put(Node(id="m", role=NODE_ROLE_MANAGER, manager={"address": "192.0.2.1:4000"}))
    spec = ServiceSpec(task={"standalone": {}}, standalone_state=task_states.RUNNING)
    spec.endpoint.ports.add(target_port=80)
    PortCheck(state).check(spec, None, "cannot start")
    spec.endpoint.ports.add(target_port=80, published_port=4000)
    with pytest.raises(FailedPrecondition, match="4000/tcp is reserved for the managers"):
        PortCheck(state).check(spec, None, "cannot start")

"""The advice for a command that needs a manager, on a node that has none."""

import pytest

from orch_model.nodes import missing_manager_reason
from orch_proto.daemon_pb2 import MEMBERSHIP_STATE_ACTIVE, NodeInfoResponse
from orch_proto.specs_pb2 import NODE_ROLE_WORKER


@pytest.mark.parametrize("is_connected", [False, True])
def test_only_a_worker_that_reaches_no_manager_mentions_a_restore(*, is_connected: bool) -> None:
    info = NodeInfoResponse(state=MEMBERSHIP_STATE_ACTIVE, role=NODE_ROLE_WORKER, session_connected=is_connected)
    why, advice = missing_manager_reason(info)
    assert "this node is a worker" in why
    assert ("orch cluster restore" in advice) != is_connected

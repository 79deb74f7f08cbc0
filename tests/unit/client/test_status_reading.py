"""Status reads the cluster in several calls, between which it may change."""

import asyncio
from typing import Any, cast

import pytest

from orch import _status
from orch_proto.control_pb2 import ClusterEvent, ClusterInfoResponse
from orch_proto.objects_pb2 import NODE_STATE_DOWN, NODE_STATE_READY, Node, NodeStatus, Refusal, Task


@pytest.mark.parametrize("calls_before_failure", range(4))
def test_a_task_is_never_seen_to_wait_for_a_node_that_looks_ready(
    monkeypatch: pytest.MonkeyPatch, calls_before_failure: int
) -> None:
    """Status would advise moving a volume off a host that has no power."""
    before = [Node(id="n1", status=NodeStatus(state=NODE_STATE_READY))]
    after = [
        Node(id="n1", status=NodeStatus(state=NODE_STATE_DOWN)),
        Task(id="t1", refusals=[Refusal(filter="ready", volume="data", node_ids=["n1"])]),
    ]
    states: Any = iter([before] * calls_before_failure)

    async def by_id(_connection: object, kind: Any) -> dict[str, Any]:
        return {each.id: each for each in next(states, cast("Any", after)) if isinstance(each, kind)}

    async def read_events(**_options: object) -> list[ClusterEvent]:
        return []

    monkeypatch.setattr(_status, "_by_id", by_id)
    snapshot = asyncio.run(_status.read_snapshot(cast("Any", None), ClusterInfoResponse(raft_index=1), read_events))
    assert "n1" in snapshot.down or not snapshot.tasks

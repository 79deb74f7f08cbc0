"""Supervisor responses whose size depends on user data."""

import pytest

from orch_runtime.errors import ProtocolFailure
from support.runtime.runtime_node import RuntimeNode


def test_containers_with_large_annotations_can_be_listed(own_node: RuntimeNode) -> None:
    """The brief list, which the agent needs, works. The full list reports the size limit without disconnecting."""
    with own_node.client() as client:
        for _ in range(6):
            plan = own_node.plan(["true"])
            plan["annotations"] = {"a": "x" * 800_000}
            client.run(plan)
        with pytest.raises(ProtocolFailure, match="the limit is 4194304 bytes"):
            client.list()
        assert len(client.call("list", brief=True)["containers"]) == 6

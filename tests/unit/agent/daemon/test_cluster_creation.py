"""The settings of a new cluster."""

from typing import Any, cast

import pytest

from orch_agent.daemon.bootstrap import create_trust, initial_objects
from orch_proto.daemon_pb2 import InitClusterRequest
from orch_rpc.errors import InvalidArgument


@pytest.mark.parametrize(
    ("spec", "problem"),
    [
        ({"ingress": {"constraints": ["nonsense"]}}, "nonsense"),
        ({"network": {"data_path_port": 30500}}, "reserved for dynamic published ports"),
    ],
)
def test_a_new_cluster_is_validated_like_an_update(spec: dict[str, Any], problem: str) -> None:
    """Otherwise the stored settings would make every later update fail."""
    with pytest.raises(InvalidArgument, match=problem):
        initial_objects(cast("Any", None), "one", InitClusterRequest(spec=spec), create_trust("cluster", "node"))

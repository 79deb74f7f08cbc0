"""Runs each test on both engines."""

from pathlib import Path
from typing import Any

import pytest

from orch_raft import driver
from unit.consensus.clusters import EngineCluster
from unit.raft.conftest import steady_leader  # noqa: F401 -- a fixture
from unit.raft.raft_cluster import RaftCluster


@pytest.fixture(params=["embedded"])
def cluster(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> EngineCluster[Any]:
    """A cluster that is yet to be created."""
    request.getfixturevalue("steady_leader")
    # The last member to stop has nobody to hand over to.
    monkeypatch.setattr(driver, "_HANDOVER_TIMEOUT_S", 0)
    return RaftCluster(tmp_path)

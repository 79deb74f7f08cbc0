"""Runs each test on both engines."""

from pathlib import Path
from typing import Any

import pytest

from orch_raft import driver
from unit.consensus.clusters import EngineCluster
from unit.etcd.conftest import etcd  # noqa: F401 -- a fixture
from unit.etcd.etcd_cluster import EtcdCluster
from unit.raft.conftest import steady_leader  # noqa: F401 -- a fixture
from unit.raft.raft_cluster import RaftCluster


@pytest.fixture(params=["embedded", pytest.param("etcd", marks=pytest.mark.slow)])
def cluster(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> EngineCluster[Any]:
    """A cluster that is yet to be created."""
    if request.param == "etcd":
        return EtcdCluster(tmp_path, request.getfixturevalue("etcd"))
    request.getfixturevalue("steady_leader")
    # The last member to stop has nobody to hand over to.
    monkeypatch.setattr(driver, "_HANDOVER_TIMEOUT_S", 0)
    return RaftCluster(tmp_path)

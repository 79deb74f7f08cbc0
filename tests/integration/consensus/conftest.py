"""Runs each test on both datastores."""

from pathlib import Path
from typing import Any

import pytest

from orch_raft import driver
from support.consensus.clusters import DatastoreCluster
from support.etcd.etcd_cluster import EtcdCluster
from support.etcd.fixtures import etcd  # noqa: F401 -- a fixture
from support.raft.fixtures import steady_leader  # noqa: F401 -- a fixture
from support.raft.raft_cluster import RaftCluster


@pytest.fixture(params=["embedded", "etcd"])
def cluster(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> DatastoreCluster[Any]:
    """A cluster that is yet to be created."""
    if request.param == "etcd":
        return EtcdCluster(tmp_path, request.getfixturevalue("etcd"))
    request.getfixturevalue("steady_leader")
    # The last member to stop has nobody to transfer the leadership to.
    monkeypatch.setattr(driver, "_STOP_TRANSFER_TIMEOUT_S", 0)
    return RaftCluster(tmp_path)

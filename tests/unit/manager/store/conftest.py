"""Fixtures for a store with a real datastore and log in a temporary directory."""

from pathlib import Path

import pytest

from orch_consensus.datastore import Member
from orch_raft.storage import bootstrap_cluster
from support.store.bench import StoreBench


@pytest.fixture
def bench(tmp_path: Path) -> StoreBench:
    bootstrap_cluster(tmp_path / "raft", Member(1, "node-1"))
    return StoreBench(tmp_path / "raft")

"""Fixtures for the tests of the etcd datastore."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_etcd import client, connection, coordinator
from support.etcd.etcd_cluster import QUOTA_BYTES, EtcdCluster
from support.etcd_server import EtcdServer


@pytest.fixture(scope="session")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdServer]:
    """One member with TLS, which tests share by using prefixes of their own."""
    with EtcdServer(tmp_path_factory.mktemp("etcd"), tls=True) as server:
        yield server


@pytest.fixture
def cluster(tmp_path: Path, etcd: EtcdServer) -> EtcdCluster:
    """A cluster that is yet to be created."""
    return EtcdCluster(tmp_path, etcd)


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the datastore give up on etcd, try again and look at its files without the usual waits."""
    monkeypatch.setattr(client, "_RETRY_FOR_S", 0.1)
    monkeypatch.setattr(coordinator, "_POLL_S", 0.1)
    monkeypatch.setattr(coordinator, "_RETRY_S", 0.05)
    monkeypatch.setattr(connection, "_MONITOR_S", 0.1)


@pytest.fixture
def on_own(tmp_path: Path) -> Iterator[EtcdCluster]:
    """A cluster on an etcd that the test may ruin. It has a small quota, and no TLS."""
    with EtcdServer(tmp_path / "etcd", quota_bytes=QUOTA_BYTES) as server:
        yield EtcdCluster(tmp_path, server)

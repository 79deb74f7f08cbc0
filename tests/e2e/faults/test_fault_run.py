"""Short runs of the fault test."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from support.paths import TESTS

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200), pytest.mark.needs("root")]


def violations(directory: Path, *options: str) -> set[str]:
    command = ["timeout", "1000", sys.executable, "-m", "e2e.faults", "--output", str(directory), *options]
    result = subprocess.run(command, cwd=TESTS, check=False)
    summary = json.loads((directory / "summary.json").read_text())
    assert summary["counts"]["acknowledged writes"]
    assert result.returncode == bool(summary["violations"])
    return set(summary["violations"])


@pytest.mark.guarantee("the cluster converges after a crash")
@pytest.mark.guarantee("a slot runs once")
@pytest.mark.slow
def test_the_cluster_survives_faults(tmp_path: Path) -> None:
    """Two minutes of faults break no promise."""
    assert not violations(tmp_path, "--minutes", "2")


def test_every_checker_can_fail(tmp_path: Path) -> None:
    """Each checker reports the damage that is done on purpose."""
    expected = {"lost-write", "lost-volume-write", "slot-twice", "node-not-back", "not-converged", "left-behind"}
    assert violations(tmp_path, "--sabotage") >= expected


def test_the_cluster_survives_faults_of_etcd(tmp_path: Path) -> None:
    """Two minutes of kills and partitions of etcd's members break no promise."""
    assert not violations(tmp_path, "--minutes", "2", "--datastore", "etcd", "--faults", "etcd_kill", "etcd_partition")

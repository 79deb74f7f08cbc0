"""A team's helpers count against its quota, and the cluster's work continues when that quota is full."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, unique_subnet
from support.cluster.shared_playgrounds import build_test_image, running_playground

pytestmark = [pytest.mark.slow, pytest.mark.needs("root", "restic", "rsync")]
STACK = """
services:
  db:
    image: test:1
    stop_signal: KILL
    shm_size: 1g
    volumes: ["data:/data"]
    deploy: {resources: {limits: {memory: 32M}}}
volumes:
  data: {x-orch: {backup: "@yearly"}}
"""
#: Writes to a tmpfs until the kernel kills it. The file keeps its memory.
FILL = "echo 1000 >/proc/self/oom_score_adj; exec dd if=/dev/zero of=/dev/shm/full bs=4k"


@pytest.fixture
def cluster(tmp_path: Path, busybox: str) -> Iterator[Playground]:
    playground = Playground(f"helpers-{os.getpid()}", unique_subnet(1), tmp_path)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        yield playground


def test_a_full_quota_stops_the_teams_helpers_but_no_backup(cluster: Playground, tmp_path: Path) -> None:
    """The team's calls fail with an error that names the quota. Its task, its backups and other callers continue."""
    cluster.orch("backup", "target", "set", str(tmp_path / "target"))
    cluster.orch("team", "create", "cart", "--memory=32M")
    member = cluster.user("carter", "--team=cart")
    cluster.orch("deploy", "-c", cluster.file(STACK), "cart", env=member)
    (task,) = cluster.wait_running("cart_db", 1)
    cluster.orch("top", "cart_db", env=member)
    cluster.orch("exec", "cart_db", "sh", "-c", "echo saved >/data/file")
    cluster.orch("exec", "cart_db", "sh", "-c", FILL, ok=False)

    assert "memory quota of team cart" in cluster.orch("top", "cart_db", env=member, ok=False).stderr
    (tmp_path / "context").mkdir()
    (tmp_path / "context/Dockerfile").write_text("FROM test:1\nLABEL a=b\n")
    build = cluster.orch("image", "build", "-t", "cart_db:1", str(tmp_path / "context"), env=member, ok=False)
    assert "memory quota of team cart" in build.stderr
    cluster.orch("top", "cart_db")
    cluster.orch("backup", "run", "cart_data", env=member)
    assert list((tmp_path / "target/volumes/cart_data/snapshots").iterdir())
    assert [each.id for each in cluster.running("cart_db")] == [task.id]

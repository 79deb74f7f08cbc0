"""A group that has a backup or a standby comes back, even with more volumes than a node copies at once."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from orch_proto import defaults
from support.cluster.playground_driver import Playground, wait_for
from support.cluster.standbys import standby_playground, wait_for_standby

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
NAMES = [f"v{number}" for number in range(defaults.VOLUME_TRANSFERS + 1)]


@pytest.fixture
def cluster(tmp_path: Path, busybox: str) -> Iterator[Playground]:
    with standby_playground(tmp_path, busybox) as playground:
        playground.orch("cluster", "update", "--dispatcher-heartbeat", "2s")
        yield playground


def deploy(cluster: Playground, **protection: str) -> None:
    service = {
        "image": "test:1",
        "init": True,
        "command": ["sleep", "infinity"],
        "volumes": [f"{name}:/data/{name}" for name in NAMES],
        "deploy": {"placement": {"constraints": ["node.role == worker"]}},
    }
    volumes = {name: {"x-orch": protection} for name in NAMES}
    cluster.deploy("shop", yaml.safe_dump({"services": {"db": service}, "volumes": volumes}))


def in_each_volume(cluster: Playground, command: str) -> list[str]:
    return cluster.orch("exec", "shop_db", "sh", "-c", f"for v in /data/*; do cd $v; {command}; done").stdout.split()


def test_a_large_group_is_restored(cluster: Playground) -> None:
    (cluster.folder / "target").mkdir()
    cluster.orch("backup", "target", "set", str(cluster.folder / "target"))
    deploy(cluster, backup="@yearly")
    in_each_volume(cluster, "echo saved > rows")
    cluster.orch("backup", "run", "shop_v0", limit_s=600)
    in_each_volume(cluster, "echo later > rows")
    cluster.orch("volume", "restore", "--yes", "shop_v0", limit_s=300)
    assert in_each_volume(cluster, "cat rows") == ["saved"] * len(NAMES)


@pytest.mark.slow
def test_a_large_group_fails_over(cluster: Playground) -> None:
    deploy(cluster, standby="5s")
    in_each_volume(cluster, "echo saved > rows")
    standby = wait_for_standby(cluster, "shop_v0", 180)
    cluster.power_off(2 if standby == "node-3" else 3)
    wait_for(lambda: "Down" in cluster.orch("node", "ls").stdout, "the node to be down", 60)
    cluster.orch("volume", "failover", "--yes", "shop_v0")
    assert in_each_volume(cluster, "cat rows") == ["saved"] * len(NAMES)

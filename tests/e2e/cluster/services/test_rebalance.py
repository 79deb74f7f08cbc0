"""A node that is added to a playground takes over tasks, and is a node like any other."""

import os
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground

pytestmark = pytest.mark.long

STACK = """
x-common: &common {image: test:1, stop_grace_period: 0s, deploy: {replicas: 2, update_config: {monitor: 2s}}}
services:
  web: *common
  cache: {<<: *common, image: cache:1}
  picky:
    <<: *common
    environment: {NODE: "{{.Node.Hostname}}"}
    command: [sh, -c, "[ $$NODE = node-1 ] && exec sleep 600; echo wrong node; sleep 0.2; exit 3"]
"""


def test_an_added_node_takes_over_tasks(tmp_path: Path, busybox: str) -> None:
    """Tasks move to it, except those with an image's volume or whose replacement crashes. It survives a power loss."""
    playground = Playground(f"add-{os.getpid()}", unique_subnet(6), tmp_path)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        dockerfile = playground.file("FROM test:1\nVOLUME /data\n", "Dockerfile")
        playground.orch("image", "build", "--tag", "cache:1", str(Path(dockerfile).parent))
        playground.deploy("shop", STACK)
        picky = playground.running("shop_picky")
        assert "node-2 is up" in playground.playground("add").stdout
        playground.workers = 1

        result = playground.orch("rebalance", ok=False)
        assert result.status == 1
        assert "shop_cache: 2 tasks cannot move: its data is in an anonymous volume" in result.stdout
        assert "picky.2 keeps running" in result.stderr
        assert "wrong node" in result.stderr
        assert "because the new task ended: exit code 3" in playground.orch("explain", "shop_picky").stdout
        assert [task.id for task in playground.running("shop_picky")] == [task.id for task in picky]
        assert len({task.node_id for task in playground.running("shop_web")}) == 2
        assert "Nothing to move" in playground.orch("rebalance", "web").stdout

        playground.power_off(2)
        assert "node-2" in playground.playground("status").stdout
        assert "node-2 started" in playground.playground("start").stdout
        wait_for(lambda: playground.info().nodes_by_state["ready"] == 2, "both nodes to be ready")
        assert "node-1" in playground.playground("env").stdout

"""``orch cluster restore --from`` beside surviving nodes. The guide's test covers the loss of all hosts."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

STACK = """
services:
  db:
    image: test:1
    init: true
    volumes: [data:/data, wal:/wal]
    deploy: {placement: {constraints: [node.labels.disk == fast]}}
  cache:
    image: test:1
    init: true
    volumes: [cache:/data, /usr/share:/share:ro]
    deploy: {placement: {constraints: [node.labels.cache != never]}}
volumes:
  data: {x-orch: {backup: "@yearly"}}
  wal: {x-orch: {backup: "@yearly"}}
  cache:
"""


def test_a_rehearsal_and_the_loss_of_the_manager(tmp_path: Path, busybox: str) -> None:
    """A restore lists what is missing, and its advice works. With --keep-nodes, a worker keeps its data."""
    playground = Playground(f"rehearse-{os.getpid()}", unique_subnet(7), tmp_path, workers=3)
    target = tmp_path / "target"
    restore = ("cluster", "restore", "--from", str(target))

    def wait_for_files(service: str, names: str, node: int) -> None:
        wait_for(lambda: playground.orch("exec", service, "ls", "/data", node=node, ok=False).stdout == names, service)

    with running_playground(playground):
        for spare in (3, 4):
            playground.orch("cluster", "leave", "--force", node=spare)
        playground.orch("node", "rm", "--force", "node-3", "node-4")
        build_test_image(playground, Path(busybox))
        key = playground.orch("backup", "target", "set", str(target)).stdout
        playground.orch("node", "update", "--label-add", "disk=fast", "--label-add", "cache=never", "node-1")
        playground.deploy("shop", STACK)
        playground.orch("run", "--name", "tool", "test:1", "true")
        for service in ("shop_db", "shop_cache"):
            playground.orch("exec", service, "touch", "/data/kept")
        playground.deploy("stopped", "services: {web: {image: 'test:1', init: true}}")
        playground.orch("stack", "stop", "stopped")
        playground.orch("cluster", "update", "--autolock")
        playground.orch("backup", "run")
        assert "already in cluster" in playground.orch(*restore, stdin=key, ok=False).stderr
        playground.power_off(1)
        files = set(target.rglob("*"))

        first = playground.orch(*restore, stdin=key, node=3, ok=False)
        assert first.status == 1
        for gap in ("volume shop_data:", "orch volume rm shop_cache", "/usr/share", "labels.disk", "container tool"):
            assert gap in first.stdout
        assert "orch cluster unlock-key" in first.stdout
        assert "orch stack start: stopped_web" in first.stdout
        playground.orch("node", "update", "--label-add", "disk=fast", "node-3", node=3)
        second = playground.orch(*restore, stdin=key, node=3).stdout
        assert re.findall(r"Restored (\S+) as of", second) == ["shop_data", "shop_wal"]
        wait_for_files("shop_db", "kept\n", 3)
        playground.orch("volume", "rm", "shop_cache", node=3)
        wait_for(lambda: not playground.orch("exec", "shop_cache", "true", node=3, ok=False).status, "an empty start")
        assert set(target.rglob("*")) == files
        playground.power_off(3)

        kept = playground.orch(*restore, "--keep-nodes", stdin=key, node=4)
        assert re.findall(r"Restored (\S+) as of", kept.stdout) == ["shop_data", "shop_wal"]
        assert "node-2" in playground.orch("status", node=4, ok=False).stdout
        (join,) = re.findall(r"orch (cluster join .*)", playground.orch("cluster", "token", "worker", node=4).stdout)
        playground.orch(*join.split(), node=2)
        wait_for_files("shop_db", "kept\n", 4)
        wait_for_files("shop_cache", "kept\n", 4)


def test_a_restored_cluster_can_build_again(tmp_path: Path, busybox: str) -> None:
    """It has the base images that no service runs, also that of an earlier stage."""
    playground = Playground(f"rebuild-{os.getpid()}", unique_subnet(7), tmp_path, workers=1)
    target, context = str(tmp_path / "target"), tmp_path / "app"
    context.mkdir()
    (context / "Dockerfile").write_text("FROM scratch\nCOPY Dockerfile /\n")
    (context / "stack.yml").write_text("services: {web: {build: ., init: true}}")
    deploy = ("deploy", "--build", "--stack", "shop", str(context / "stack.yml"))
    with running_playground(playground, "--own-images"):
        playground.orch("cluster", "leave", "--force", node=2)
        playground.orch("node", "rm", "--force", "node-2")
        build_test_image(playground, Path(busybox))
        playground.orch("image", "build", "--tag", "tools", str(context))
        (context / "Dockerfile").write_text("FROM tools AS first\nFROM test:1\nCOPY --from=first /Dockerfile /\n")
        playground.orch(*deploy)
        key = playground.orch("backup", "target", "set", target).stdout
        playground.orch("backup", "run", limit_s=120)
        playground.power_off(1)
        playground.orch("cluster", "restore", "--from", target, stdin=key, node=2, limit_s=120)
        playground.orch("image", "inspect", "tools", "test:1", node=2)
        playground.orch(*deploy, node=2)

"""``orch cluster restore --from`` beside surviving nodes. The guide's test covers the loss of all hosts."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from support.cluster.playground_driver import ORCH, Playground, unique_subnet, wait_for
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
        for gap in ("shop_data was not restored", "orch volume rm shop_cache", "/usr/share", "labels.disk"):
            assert gap in first.stdout
        assert "orch rm --force tool" in first.stdout
        assert "orch cluster unlock-key" in first.stdout
        assert "orch stack start stopped" in first.stdout
        playground.orch("node", "update", "--label-add", "disk=fast", "node-3", node=3)
        second = playground.orch(*restore, stdin=key, node=3).stdout
        assert re.findall(r"Restored (\S+) as of", second) == ["shop_data", "shop_wal"]
        wait_for_files("shop_db", "kept\n", 3)
        playground.orch("volume", "rm", "shop_cache", node=3)
        wait_for(lambda: not playground.orch("exec", "shop_cache", "true", node=3, ok=False).status, "an empty start")
        for command in ("rm --force tool", "stack start stopped", "service update --force shop_cache"):
            assert f"orch {command}" in second
            playground.orch(*command.split(), node=3)
        assert set(target.rglob("*")) == files
        playground.power_off(3)

        kept = playground.orch(*restore, "--keep-nodes", stdin=key, node=4)
        assert re.findall(r"Restored (\S+) as of", kept.stdout) == ["shop_data", "shop_wal"]
        assert "node-2" in playground.orch("status", node=4, ok=False).stdout
        (join,) = re.findall(r"orch (cluster join .*)", playground.orch("cluster", "token", "worker", node=4).stdout)
        playground.orch(*join.split(), node=2)
        wait_for_files("shop_db", "kept\n", 4)
        wait_for_files("shop_cache", "kept\n", 4)


SURVIVOR_STACK = """
services:
  db:
    image: test:1
    init: true
    command: [sh, -c, 'echo tea >>/data/orders; exec httpd -f -h /data']
    volumes: [data:/data]
    healthcheck: {test: [CMD, wget, -qO-, "http://127.0.0.1/orders"], interval: 1s}
    deploy: {placement: {constraints: [node.role == manager]}}
  app:
    image: test:1
    init: true
    command: [sh, -c, 'timeout 10 wget -qO- http://db/orders && exec sleep 9999']
    depends_on: {db: {condition: service_healthy}}
    restart: on-failure:1
    deploy: {placement: {constraints: [node.role == manager]}}
  blog:
    image: test:1
    init: true
    volumes: [posts:/data]
    deploy: {placement: {constraints: [node.hostname == node-2]}}
volumes:
  data: {x-orch: {backup: "@yearly"}}
  posts: {x-orch: {backup: "@yearly"}}
"""


def test_the_worker_of_two_servers_replaces_its_manager(tmp_path: Path, busybox: str) -> None:
    """It keeps its task and its newer data. An application waits for its restored database, and so never fails.

    The first restore is killed, and the command that it has printed finishes the job. When the old manager is
    switched on again, it saves no backups.
    """
    playground = Playground(f"survive-{os.getpid()}", unique_subnet(7), tmp_path, workers=1)
    target, key = str(tmp_path / "target"), tmp_path / "key"
    restore = ["-H", f"unix://{playground.node_layout(2).manager_socket}", "cluster", "restore"]
    restore += ["--from", target, "--key-file", str(key)]
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        key.write_text(playground.orch("backup", "target", "set", target).stdout)
        playground.deploy("shop", SURVIVOR_STACK, limit_s=120)
        playground.orch("backup", "run", limit_s=120)
        playground.orch("exec", "shop_blog", "touch", "/data/newer", "/same-container")
        assert "still answers" in playground.orch(*restore, "--yes", ok=False).stderr
        playground.power_off(1)
        assert "add --yes" in playground.orch(*restore, ok=False).stderr

        with subprocess.Popen([ORCH, *restore, "--yes"], stderr=subprocess.PIPE, text=True) as killed:
            assert killed.stderr is not None
            command = next(line for line in killed.stderr if "continue with" in line).partition("with: orch ")[2]
            wait_for(
                lambda: "restore" in playground.orch("operation", "ls", "--all", node=2).stdout.lower(), "a restore"
            )
            killed.kill()
        output = playground.orch(*command.split(), limit_s=120).stdout
        assert re.findall(r"\d\. .*: orch (.*)", output) == [
            "context create NAME --endpoint ssh://USER@HOST && orch context use NAME",
            "cluster leave --force",
            "backup resume --force",
        ]
        wait_for(lambda: not playground.orch("exec", "shop_app", "pidof", "sleep", node=2, ok=False).status, "app", 60)
        assert len(playground.tasks("shop_app")) == 1
        assert playground.orch("exec", "shop_db", "cat", "/data/orders", node=2).stdout == "tea\ntea\n"
        playground.orch("exec", "shop_blog", "ls", "/data/newer", "/same-container", node=2)
        playground.orch("backup", "resume", "--force", node=2)
        wait_for(lambda: "All is well" in playground.orch("status", node=2, ok=False).stdout, "a sound cluster", 60)

        playground.orch("backup", "run", node=2, limit_s=120)
        playground.start(1)
        wait_for(lambda: "taken over" in playground.orch("status", ok=False).stdout, "the old manager to notice", 120)
        assert "taken over" in playground.orch("backup", "run", "shop_data", ok=False).stderr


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

"""`orch volume restore` brings back a group of volumes and deletes nothing, and its advice works."""

import os
import re
import shlex
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.cluster.playground_driver import ORCH, Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
#: The database does not exit while /tmp/busy exists.
STACK = """
services:
  db:
    image: test:1
    command: [sh, -c, 'trap "while [ -e /tmp/busy ]; do sleep 0.1; done; exit 0" TERM; sleep infinity & wait']
    volumes: ["data:/data"]
    tmpfs: [/tmp]
    stop_grace_period: 2m
    deploy: {placement: {constraints: [node.role == worker]}}
  log:
    image: test:1
    command: [sh, -c, 'trap exit TERM; sleep infinity & wait']
    network_mode: service:db
    volumes: ["wal:/data"]
volumes:
  data: {x-orch: {backup: "@yearly"}}
  wal: {x-orch: {backup: "@yearly"}}
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A pod with two volumes on one of two workers, and a backup of both."""
    playground = Playground(f"restore-{os.getpid()}", unique_subnet(6), tmp_path_factory.mktemp("restore"), workers=2)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.orch("cluster", "update", "--dispatcher-heartbeat", "2s")
        (playground.folder / "target").mkdir()
        playground.orch("backup", "target", "set", str(playground.folder / "target"))
        playground.deploy("shop", STACK)
        write(playground, "saved")
        playground.orch("backup", "run", "shop_data")
        yield playground


def files(cluster: Playground) -> list[Path]:
    """Waits for the pod, and returns a file in each volume as its programs see it."""
    tasks = [wait_for(lambda name=name: cluster.running(name), name, 60)[0] for name in ("shop_db", "shop_log")]
    return [Path(f"/proc/{task.status.container.pid}/root/data/rows") for task in tasks]


def write(cluster: Playground, text: str) -> None:
    for path in files(cluster):
        path.write_text(text)


def rows(cluster: Playground) -> set[str]:
    return {path.read_text() for path in files(cluster)}


def data_node(cluster: Playground) -> int:
    return next(n for n in (2, 3) if (cluster.node_layout(n).state_dir / "volumes/shop_data").exists())


def follow(cluster: Playground, output: str, purpose: str) -> None:
    """Runs the commands that a restore has printed for both volumes."""
    commands = re.findall(f"{purpose}: +(.*)", output)
    assert len(commands) == 2, output
    for command in commands:
        line = command.replace("orch ", f"{shlex.quote(str(ORCH))} --host unix://{cluster.node.manager_socket} ")
        subprocess.run(["bash", "-o", "pipefail", "-c", line], check=True, timeout=60)


@pytest.mark.slow
@pytest.mark.parametrize("ending", [signal.SIGKILL, signal.SIGINT], ids=["killed", "cancelled"])
def test_a_restore_outlives_its_client(cluster: Playground, tmp_path: Path, ending: signal.Signals) -> None:
    """It asks before it changes the other volume. While it runs, it is listed, and can be followed or cancelled."""
    before = files(cluster)
    write(cluster, "later")
    refusal = cluster.orch("volume", "restore", "shop_data", ok=False).stderr
    assert "also restores shop_wal" in refusal
    assert "--yes" in refusal
    assert files(cluster) == before
    busy, log = before[0].parents[1] / "tmp/busy", tmp_path / "log"
    busy.touch()
    command = ["env", "--default-signal=INT", str(ORCH)]  # A script's background jobs ignore SIGINT.
    command += ["--host", f"unix://{cluster.node.manager_socket}", "volume", "restore", "--yes", "shop_data"]
    with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output) as client:
        try:
            wait_for(lambda: "Stopping" in log.read_text(), "the restore to stop the database", 60)
        finally:
            client.send_signal(ending)
    assert re.search("shop_data .* restoring", cluster.orch("volume", "ls").stdout)
    (operation,) = cluster.orch("operation", "ls", "--quiet").stdout.split()
    if ending == signal.SIGINT:
        assert f"orch operation cancel {operation}" in log.read_text()
        cluster.orch("operation", "cancel", operation)
    busy.unlink()
    result = cluster.orch("operation", "wait", operation, ok=ending == signal.SIGKILL)
    if ending == signal.SIGKILL:
        assert rows(cluster) == {"saved"}
        for name in cluster.orch("volume", "ls", "--quiet").stdout.split():
            if "before-restore" in name:
                cluster.orch("volume", "rm", "--node", f"node-{data_node(cluster)}", name)
    else:
        assert "was cancelled" in result.stderr
        wait_for(lambda: not any(path.exists() for path in before), "the old tasks to exit", 60)
        assert rows(cluster) == {"later"}
        write(cluster, "saved")
    cluster.orch("backup", "run", "shop_data")


def test_a_restore_can_be_undone(cluster: Playground) -> None:
    """The earlier data survives a prune, and the status lists it until it is removed."""
    write(cluster, "later")
    output = cluster.orch("volume", "restore", "--yes", "shop_data").stderr
    assert rows(cluster) == {"saved"}
    assert "a restore or a failover has replaced" in cluster.orch("status", ok=False).stdout
    cluster.orch("volume", "prune", "--all", "--yes")
    cluster.orch("stack", "stop", "shop")
    follow(cluster, output, "To go back to it")
    cluster.orch("stack", "start", "shop")
    assert rows(cluster) == {"later"}
    follow(cluster, output, "To delete it")
    # The restore and the imports have made a backup due, and the other tests need the first data in the newest one.
    write(cluster, "saved")
    cluster.orch("backup", "run", "shop_data")


def test_a_damaged_backup_changes_no_volume_of_the_group(cluster: Playground) -> None:
    """The tasks keep running, and the intact volume can be had under another name."""
    write(cluster, "later")
    before = files(cluster)
    packs = cluster.folder / "target/volumes/shop_wal/data"
    hidden = packs.rename(cluster.folder / "hidden")
    try:
        assert "damaged" in cluster.orch("volume", "restore", "--yes", "shop_data", ok=False).stderr
        cluster.orch("volume", "restore", "shop_data", "--as", "trial")
    finally:
        hidden.rename(packs)
    assert (files(cluster), rows(cluster)) == (before, {"later"})
    assert cluster.orch("run", "--rm", "-v", "trial:/data", "test:1", "cat", "/data/rows").stdout == "saved"


def test_a_stopped_pod_comes_back_on_another_node_while_its_own_is_down(cluster: Playground) -> None:
    """The restore chooses the node."""
    old = data_node(cluster)
    cluster.orch("stack", "stop", "shop")
    cluster.power_off(old)
    wait_for(lambda: "Down" in cluster.orch("node", "ls").stdout, "the node to be down", 60)
    result = cluster.orch("volume", "restore", "--yes", "shop_wal")
    assert f"Restored shop_data on node-{5 - old}" in result.stdout
    assert f"kept in shop_data on node-{old}" in result.stderr
    cluster.orch("stack", "start", "shop")
    assert rows(cluster) == {"saved"}

"""A volume on btrfs works like any other, and its pool follows the node through restarts and power cuts."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
STACK = """
services:
  db:
    image: test:1
    command: [sleep, "3600"]
    stop_signal: SIGKILL
    volumes: ["data:/data", "programs:/bin"]
    deploy: {restart_policy: {delay: 1s}}
volumes:
  data:
    name: "shop_data-{{.Task.Slot}}"
    x-orch: {snapshots: btrfs, backup: "@yearly"}
  programs:
    x-orch: {snapshots: btrfs, backup: "@yearly"}
"""
DATA = "shop_data-1"


@pytest.fixture
def node(tmp_path: Path, busybox: str) -> Iterator[Playground]:
    playground = Playground(f"pool-{os.getpid()}", unique_subnet(8), tmp_path)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.orch("backup", "target", "set", str(tmp_path / "target"))
        yield playground


def inside(node: Playground, script: str) -> str:
    node.wait_running("shop_db", 1, 90)
    return node.orch("exec", "shop_db", "sh", "-c", script).stdout.strip()


def device(node: Playground) -> Path:
    source = subprocess.check_output(["findmnt", "-no", "SOURCE", node.node.state_dir / "volumes/.pool"], text=True)
    return Path("/sys/block", Path(source.strip()).name)


def identity(path: Path) -> int:
    """Another playground may reuse the number of a device."""
    return path.stat().st_ino if path.exists() else 0


def forms(node: Playground) -> dict[str, bool]:
    """Returns which volumes are subvolumes."""
    return {path.parent.name: path.is_symlink() for path in node.node.state_dir.glob("volumes/[!.]*/_data")}


def test_a_volume_on_btrfs_from_creation_to_leaving(node: Playground) -> None:
    """It is filled from the image, saved, restored, exported and imported as a subvolume. No loop device is left."""
    node.deploy("shop", STACK)
    node.orch("volume", "create", "--label", "orch.snapshots=btrfs", "by-hand")
    assert forms(node) == {DATA: True, "shop_programs": True, "by-hand": True}
    assert len(node.tasks("shop_db")) == 1  # no conversion has restarted it
    inside(node, "mkdir /data/part; echo saved >/data/part/rows; chown 7:8 /data; chmod 750 /data")

    node.orch("backup", "run", DATA, limit_s=90)
    inside(node, "echo later >/data/part/rows")
    node.orch("volume", "export", DATA, "--output", str(node.folder / "later.tar"))
    node.orch("volume", "restore", "--yes", DATA, limit_s=90)
    assert inside(node, "cat /data/part/rows; stat -c '%u:%g %a' /data") == "saved\n7:8 750"
    node.orch("volume", "import", "--force", DATA, str(node.folder / "later.tar"), limit_s=90)
    assert all(forms(node).values())
    mount = f"type=volume,src={DATA},dst=/part,volume-subpath=part"
    node.orch("service", "create", "--name", "reader", "--mount", mount, "test:1")
    assert node.orch("exec", "reader", "cat", "/part/rows").stdout == "later\n"
    node.orch("service", "rm", "reader")

    inside(node, "echo synced >/data/part/rows; sync -f /data")
    first = device(node)
    before = identity(first)
    node.restart_daemon()
    assert identity(device(node)) == before
    (task,) = node.wait_running("shop_db", 1)
    node.power_off(1)
    assert identity(first) != before
    node.start(1)
    wait_for(lambda: [each for each in node.running("shop_db") if each.id != task.id], "a new task", 90)
    assert inside(node, "cat /data/part/rows") == "synced"

    second = device(node)
    before = identity(second)
    node.orch("cluster", "leave", "--force")
    assert identity(second) != before
    node.orch("cluster", "init")
    assert (node.node.state_dir / "volumes" / DATA / "_data/part/rows").read_text() == "synced\n"

    third = device(node)
    before = identity(third)
    node.down()
    assert identity(third) != before


def test_a_nested_subvolume_appears_in_status(node: Playground) -> None:
    """The backup fails instead of leaving its files out."""
    node.deploy("shop", STACK)
    nested = node.node.state_dir / "volumes" / DATA / "_data/nested"
    subprocess.run(["btrfs", "-q", "subvolume", "create", nested], check=True)
    node.orch("backup", "run", DATA, ok=False, limit_s=90)
    wait_for(
        lambda: "btrfs subvolume 'nested'" in " ".join(node.orch("status", ok=False).stdout.split()), "the problem"
    )

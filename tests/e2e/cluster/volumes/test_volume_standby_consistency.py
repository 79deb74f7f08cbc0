"""The standby of databases under load is intact and complete. The test of backups shows that the check can fail."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_agent.volumes.btrfs import subvolumes
from support.cluster.busy_databases import LIMIT_S, STACK, debian_root, faults_of, last_acknowledged
from support.cluster.playground_driver import Playground, wait_for
from support.cluster.standbys import snapshots_on, standby_of, standby_playground, wait_for_standby

ROUNDS = int(os.environ.get("ORCH_TEST_STANDBY_ROUNDS", "5"))
pytestmark = [pytest.mark.long, pytest.mark.timeout(600 + 120 * ROUNDS)]


@pytest.fixture
def shop(tmp_path: Path, busybox: str) -> Iterator[Playground]:
    """Two nodes. The databases run on one of them."""
    (tmp_path / "debian").mkdir()
    with debian_root(tmp_path / "debian") as root, standby_playground(tmp_path, busybox, workers=1) as playground:
        playground.orch("image", "import", str(root / "image.tar"), "databases:1")
        playground.deploy("shop", STACK.replace('backup: "@yearly"', "standby: 5s") % (root / "usr"), limit_s=LIMIT_S)
        yield playground


def copy_standby(shop: Playground, node: str) -> bool:
    """Copies both volumes of the recorded snapshot into the test's folder. Fails if a later one has replaced it."""
    taken_ms = str(standby_of(shop, "shop_data")[1])
    pins = {name: shop.node_layout(node).state_dir / "volumes/.pool/staging" / name for name in ("data", "wal")}
    try:
        for name, pin in pins.items():
            (snapshot,) = (each for each in snapshots_on(shop, node, f"shop_{name}") if each.name.startswith(taken_ms))
            subvolumes.snapshot(snapshot, pin, read_only=True)
        for name, pin in pins.items():
            subprocess.run(["rsync", "-a", "--delete", "--ignore-times", f"{pin}/", shop.folder / name], check=True)
    except ValueError, FileNotFoundError:
        return False
    finally:
        for pin in pins.values():
            subvolumes.remove(pin)
    return True


def test_standbys_under_load_are_sound(shop: Playground) -> None:
    """All copies come from one chain of increments, and each has what was acknowledged before its recorded time."""
    assert faults_of(shop, {}) == {}, shop.orch("logs", "shop_db")
    checker = STACK.partition("\nvolumes:")[0] % (shop.folder / "debian/usr")
    checker = checker.replace('"data:', f'"{shop.folder}/data:').replace('"wal:', f'"{shop.folder}/wal:')
    for number in range(ROUNDS):
        acknowledged = last_acknowledged(shop)
        node = wait_for_standby(shop, "shop_data", LIMIT_S)
        wait_for(lambda node=node: copy_standby(shop, node), "a copy of the standby", LIMIT_S)  # type: ignore[misc]
        shop.deploy("check", checker, limit_s=LIMIT_S)
        assert faults_of(shop, acknowledged, "check_db") == {}, f"standby {number + 1}"
        shop.orch("stack", "rm", "check")
        print("sound:", acknowledged)
    assert "was refused" not in shop.log_tail(100_000)

"""Backups of databases under load are intact and complete, and a live copy is not."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.backup_targets import s3_target, sftp_target
from support.cluster.busy_databases import LIMIT_S, STACK, debian_root, faults_of, last_acknowledged, root_of
from support.cluster.database_writers import DATABASES
from support.cluster.playground_driver import Playground, unique_subnet
from support.cluster.shared_playgrounds import running_playground

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]
#: For each of the two targets.
ROUNDS = int(os.environ.get("ORCH_TEST_BACKUP_ROUNDS", "10"))


@pytest.fixture(scope="module")
def debian(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with debian_root(tmp_path_factory.mktemp("debian")) as root:
        yield root


@pytest.fixture(params=[s3_target, sftp_target], ids=["s3", "sftp"])
def shop(request: pytest.FixtureRequest, tmp_path: Path, debian: Path) -> Iterator[Playground]:
    """A node with a backup target, on which the databases run."""
    playground = Playground(f"sound-{os.getpid()}", unique_subnet(7), tmp_path)
    with (
        running_playground(playground),
        request.param(tmp_path / "target", str(playground.layout.gateway)) as target,
    ):
        playground.orch("image", "import", str(debian / "image.tar"), "databases:1")
        playground.orch("backup", "target", "set", *target.arguments, limit_s=LIMIT_S)
        playground.deploy("shop", STACK % (debian / "usr"), limit_s=LIMIT_S)
        yield playground


def _replace_by_live_copy(shop: Playground) -> None:
    volumes = shop.node.state_dir / "volumes"
    names = ("shop_data", "shop_wal")
    for name in names:
        command = ["rsync", "--archive", "--bwlimit=10M", f"{volumes / name}/_data/", shop.folder / name]
        assert subprocess.run(command, check=False).returncode in (0, 23, 24)  # files vanish meanwhile
    shop.orch("stack", "stop", "shop")
    for name in names:
        command = [
            "rsync",
            "--archive",
            "--delete",
            "--ignore-times",
            f"{shop.folder / name}/",
            volumes / name / "_data",
        ]
        subprocess.run(command, check=True)
    shop.orch("stack", "start", "shop")


def test_backups_under_load_are_sound(shop: Playground) -> None:
    """Every restored database is intact and has all that it acknowledged before the backup. A live copy fails that."""
    assert faults_of(shop, {}) == {}, shop.orch("logs", "shop_db")
    for number in range(ROUNDS):
        acknowledged = last_acknowledged(shop)
        shop.orch("backup", "run", "shop_data", limit_s=LIMIT_S)
        last_acknowledged(shop)  # they are thawed
        (root_of(shop) / "data/later").touch()
        shop.orch("volume", "restore", "--yes", "shop_data", limit_s=LIMIT_S)
        assert not (root_of(shop) / "data/later").exists()
        assert faults_of(shop, acknowledged) == {}, f"backup {number + 1}"
        print("sound:", acknowledged)
    acknowledged = last_acknowledged(shop)
    _replace_by_live_copy(shop)
    faults = faults_of(shop, acknowledged)
    print("live copy:", faults)
    assert len(faults) > len(DATABASES) / 2, faults


@pytest.mark.parametrize("shop", [sftp_target], indirect=True)
def test_beyond_max_pause(shop: Playground, debian: Path) -> None:
    """The backup fails, the same task keeps writing, and the advice to stop the stack works."""
    last_acknowledged(shop)
    root = root_of(shop)
    shop.deploy("shop", STACK.replace('"@yearly"', '{cron: "@yearly", max_pause: 20ms}') % (debian / "usr"))
    failed = shop.orch("backup", "run", "shop_data", ok=False, limit_s=LIMIT_S)
    assert failed.status
    assert "max_pause (0.02s)" in failed.stderr
    assert "orch stack stop" in failed.stderr
    last_acknowledged(shop)
    assert root_of(shop) == root
    shop.orch("stack", "stop", "shop")
    shop.orch("backup", "run", "shop_data", limit_s=LIMIT_S)
    assert not list(shop.node.state_dir.glob("volumes/.staging-*"))

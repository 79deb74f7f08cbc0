"""Backups of databases under load are intact and complete, and a live copy is not."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from backup_targets import s3_target, sftp_target
from cluster import database_writers
from cluster.database_writers import DATABASES
from cluster.playground_driver import Playground, unique_subnet, wait_for
from cluster.shared_playgrounds import running_playground

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]
ARCHIVES = Path("/var/cache/orch-tests/official-images")
#: For each of the two targets.
ROUNDS = int(os.environ.get("ORCH_TEST_BACKUP_ROUNDS", "10"))
LIMIT_S = 300
STACK = """
services:
  db:
    image: databases:1
    command: [python3, /usr/database_writers.py]
    environment: {PATH: "/usr/lib/postgresql/15/bin:/usr/sbin:/usr/bin"}
    user: nobody
    stop_signal: SIGKILL
    volumes: ["data:/data", "wal:/wal", "%s:/usr:ro"]
    tmpfs: [/tmp]
volumes:
  data: {x-orch: {backup: "@yearly"}}
  wal: {x-orch: {backup: "@yearly"}}
"""


@pytest.fixture(scope="module")
def debian(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A root with the databases. Its image.tar lacks /usr, which would take longer to back up than the data."""
    if not (ARCHIVES / "mariadb-python.tar").exists():
        pytest.skip("the databases are missing: `tests/long.sh volumes` fetches them")
    root = tmp_path_factory.mktemp("debian")
    for name in ("debian", "postgresql-15", "mariadb-python"):
        subprocess.run(["tar", "-xf", ARCHIVES / f"{name}.tar"], cwd=root, check=True)
    shutil.copy(database_writers.__file__, root / "usr")
    script = "install -d -o nobody data wal; tar -cf image.tar bin lib* etc/passwd etc/group data wal tmp"
    subprocess.run(["sh", "-ec", script], cwd=root, check=True)
    yield root
    shutil.rmtree(root)


@pytest.fixture(params=[s3_target, sftp_target], ids=["s3", "sftp"])
def shop(request: pytest.FixtureRequest, tmp_path: Path, debian: Path) -> Iterator[Playground]:
    """A node with a backup target, on which the databases run."""
    playground = Playground(f"sound-{os.getpid()}", unique_subnet(7), tmp_path)
    with (
        running_playground(playground),
        request.param(tmp_path / "target", str(playground.layout.gateway)) as target,
    ):
        playground.orch("image", "import", str(debian / "image.tar"), "databases:1")
        playground.orch("backup", "target", *target.arguments, limit_s=LIMIT_S)
        playground.deploy("shop", STACK % (debian / "usr"), limit_s=LIMIT_S)
        yield playground


def _root(shop: Playground) -> Path:
    (task,) = shop.wait_running("shop_db", 1, LIMIT_S)
    return Path(f"/proc/{task.status.container.pid}/root")


def _faults(shop: Playground, acknowledged: dict[str, int]) -> dict[str, int | str]:
    """Returns the databases that were damaged when the task started, or lacked an acknowledged transaction."""
    path = _root(shop) / "tmp/found.json"
    wait_for(path.exists, "the check of the databases", LIMIT_S)
    found = json.loads(path.read_text())
    return {name: last for name, last in found.items() if isinstance(last, str) or last < acknowledged.get(name, 0)}


def _acknowledged(shop: Playground) -> dict[str, int]:
    """Returns the last transaction of each database, once all have shown that they are writing."""
    directory = _root(shop) / "tmp"

    def read() -> dict[str, int]:
        return {path.stem: int(path.read_text()) for path in directory.glob("*.ack")}

    wait_for(lambda: len(read()) == len(DATABASES), "the first transactions", LIMIT_S)
    before = read()
    wait_for(lambda: all(last > before[name] + 20 for name, last in read().items()), "more transactions", LIMIT_S)
    return read()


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
    assert _faults(shop, {}) == {}, shop.orch("logs", "shop_db")
    for number in range(ROUNDS):
        acknowledged = _acknowledged(shop)
        shop.orch("backup", "run", "shop_data", limit_s=LIMIT_S)
        _acknowledged(shop)  # they are thawed
        (_root(shop) / "data/later").touch()
        shop.orch("volume", "restore", "shop_data", limit_s=LIMIT_S)
        assert not (_root(shop) / "data/later").exists()
        assert _faults(shop, acknowledged) == {}, f"backup {number + 1}"
        print("sound:", acknowledged)
    acknowledged = _acknowledged(shop)
    _replace_by_live_copy(shop)
    faults = _faults(shop, acknowledged)
    print("live copy:", faults)
    assert len(faults) > len(DATABASES) / 2, faults


@pytest.mark.parametrize("shop", [sftp_target], indirect=True)
def test_beyond_max_pause(shop: Playground, debian: Path) -> None:
    """The backup fails, the same task goes on writing, and the advice to stop the stack works."""
    _acknowledged(shop)
    root = _root(shop)
    shop.deploy("shop", STACK.replace('"@yearly"', '{cron: "@yearly", max_pause: 20ms}') % (debian / "usr"))
    failed = shop.orch("backup", "run", "shop_data", ok=False, limit_s=LIMIT_S)
    assert failed.status
    assert "max_pause (0.02s)" in failed.stderr
    assert "orch stack stop" in failed.stderr
    _acknowledged(shop)
    assert _root(shop) == root
    shop.orch("stack", "stop", "shop")
    shop.orch("backup", "run", "shop_data", limit_s=LIMIT_S)
    assert not list(shop.node.state_dir.glob("volumes/.staging-*"))

"""Runs database_writers.py in a task, and reads what it has found and acknowledged."""

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.cluster import database_writers
from support.cluster.database_writers import DATABASES
from support.cluster.playground_driver import Playground, wait_for

ARCHIVES = Path("/var/cache/orch-tests/official-images")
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


@contextmanager
def debian_root(root: Path) -> Iterator[Path]:
    """Yields a root with the databases. Its image.tar lacks /usr, which would take longer to copy than the data."""
    if not (ARCHIVES / "mariadb-python.tar").exists():
        pytest.skip("the databases are missing: `tests/long.sh volumes` fetches them")
    for name in ("debian", "postgresql-15", "mariadb-python"):
        subprocess.run(["tar", "-xf", ARCHIVES / f"{name}.tar"], cwd=root, check=True)
    shutil.copy(database_writers.__file__, root / "usr")
    script = "install -d -o nobody data wal; tar -cf image.tar bin lib* etc/passwd etc/group data wal tmp"
    subprocess.run(["sh", "-ec", script], cwd=root, check=True)
    yield root
    shutil.rmtree(root)


def root_of(shop: Playground, service: str = "shop_db") -> Path:
    (task,) = shop.wait_running(service, 1, LIMIT_S)
    return Path(f"/proc/{task.status.container.pid}/root")


def faults_of(shop: Playground, acknowledged: dict[str, int], service: str = "shop_db") -> dict[str, int | str]:
    """Returns the databases that were damaged when the task started, or lacked an acknowledged transaction."""
    path = root_of(shop, service) / "tmp/found.json"
    wait_for(path.exists, "the check of the databases", LIMIT_S)
    found = json.loads(path.read_text())
    return {name: last for name, last in found.items() if isinstance(last, str) or last < acknowledged.get(name, 0)}


def last_acknowledged(shop: Playground) -> dict[str, int]:
    """Returns the last transaction of each database, once all have shown that they are writing."""
    directory = root_of(shop) / "tmp"

    def read() -> dict[str, int]:
        return {path.stem: int(path.read_text()) for path in directory.glob("*.ack")}

    wait_for(lambda: len(read()) == len(DATABASES), "the first transactions", LIMIT_S)
    before = read()
    wait_for(lambda: all(last > before[name] + 20 for name, last in read().items()), "more transactions", LIMIT_S)
    return read()

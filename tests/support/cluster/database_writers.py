"""Runs in a container: starts some databases, checks them, and then writes to them without a pause.

/tmp/found.json gets the number of each one's last transaction, or the reason why it is damaged.
/tmp/NAME.ack has the number of the last transaction that it has acknowledged since.
"""

from __future__ import annotations

import json
import mmap
import os
import random
import signal
import sqlite3
import subprocess
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

ROWS = 20_000
UPDATES = 8
PAGES = 1024
TRANSACTIONS_MAX = 1_000_000
#: Runs statements, of which only the last returns a row. Returns its last column.
Query = Callable[..., str]
#: The number of the last transaction, and a function that commits the one with a given number.
Opened = tuple[int, Callable[[int], None]]


def _run(command: str) -> None:
    subprocess.run(command.split(), check=True, stdout=subprocess.DEVNULL)


def _serve(server_command: str, client_command: str) -> Query:
    server = subprocess.Popen(server_command.split())
    while subprocess.run(client_command.split(), input=b"", capture_output=True, check=False).returncode:
        assert server.poll() is None, "it does not start"
        time.sleep(0.2)
    client = subprocess.Popen(client_command.split(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def query(*statements: str) -> str:
        print(*statements, "", sep=";\n", file=client.stdin, flush=True)
        return client.stdout.readline().split()[-1]

    return query


def _accounts(query: Query, *, is_new: bool, checkpoint: tuple[str, ...] = ()) -> Opened:
    """Each transaction adds 1 to a counter and to some scattered rows, so a mix of two moments has the wrong sum."""
    if is_new:
        rows = ",".join(f"({number}, 0, '{'x' * 200}')" for number in range(ROWS))
        query(
            "create table accounts (id integer primary key, balance integer, padding text)",
            "create index balances on accounts (balance)",
            f"insert into accounts values {rows}",
            "create table counter (n integer)",
            "insert into counter values (0)",
            "select 1",
        )
    last = int(query("select n from counter"))
    assert int(query("select sum(balance) from accounts where padding <> ''")) == last * UPDATES, "wrong sum"

    def commit(number: int) -> None:
        ids = tuple(random.sample(range(ROWS), UPDATES))
        update = f"update accounts set balance = balance + 1 where id in {ids}"
        query("begin", update, "update counter set n = n + 1", "commit", "select 1")
        if number % 50 == 0:  # a small database then behaves as a large one does during a long copy
            query(*checkpoint, "select 1")

    return last, commit


def postgresql() -> Opened:
    """Its log is in a second volume."""
    is_new = not Path("/data/pg").exists()
    if is_new:
        _run("initdb --data-checksums --no-sync --wal-segsize=1 --pgdata=/data/pg --waldir=/wal/pg")
    Path("/data/pg/postmaster.pid").unlink(missing_ok=True)
    server = "postgres -D /data/pg -k /tmp --jit=off --recovery_init_sync_method=syncfs"
    query = _serve(server, "psql -XAtq -v ON_ERROR_STOP=1 -h /tmp postgres")
    opened = _accounts(query, is_new=is_new, checkpoint=("checkpoint",))
    _run("pg_amcheck -h /tmp --install-missing --heapallindexed --schema=public postgres")
    return opened


def mariadb() -> Opened:
    """It uses direct I/O. With a small cache and log, it writes pages all the time."""
    is_new = not Path("/data/maria").exists()
    Path("/data/maria/shop").mkdir(parents=True, exist_ok=True)
    server = """mariadbd --datadir=/data/maria --socket=/tmp/maria --skip-grant-tables --innodb-flush-method=O_DIRECT
        --innodb-buffer-pool-size=8M --innodb-log-file-size=4M --innodb-max-dirty-pages-pct=1"""
    server += " --loose-innodb-buffer-pool-size-max=8M"  # it would reserve 8 TiB of addresses, which a guest lacks
    query = _serve(server, "mariadb --socket=/tmp/maria --batch --unbuffered --skip-column-names shop")
    opened = _accounts(query, is_new=is_new)
    assert query("check table accounts") == "OK", "corrupt"
    return opened


def sqlite(journal: str, synchronous: str) -> Opened:
    path = Path(f"/data/{journal}.db")
    is_new = not path.exists()
    database = sqlite3.connect(path, isolation_level=None, check_same_thread=False)

    def query(*statements: str) -> str:
        results = [database.execute(statement).fetchall() for statement in statements]
        return str(results[-1][0][-1])

    query(f"pragma synchronous={synchronous}", "pragma wal_autocheckpoint=100", f"pragma journal_mode={journal}")
    assert query("pragma integrity_check") == "ok", "corrupt"
    return _accounts(query, is_new=is_new)


def mapped() -> Opened:
    """Writes consecutive numbers to scattered pages, without msync. At any moment, they have no gap."""
    is_new = not Path("/data/mapped").exists()
    descriptor = os.open("/data/mapped", os.O_RDWR | os.O_CREAT)
    os.ftruncate(descriptor, PAGES * 4096)
    cells = memoryview(mmap.mmap(descriptor, 0)).cast("Q")[::512]

    def commit(number: int) -> None:
        for value in range(max(cells) + 1, (number + 1) * 100):
            cells[value * 389 % PAGES] = value

    if is_new:
        commit(PAGES)
    assert max(cells) - min(cells) == PAGES - 1, "a gap"
    return (max(cells) + 1) // 100 - 1, commit


DATABASES = {
    "postgresql": postgresql,
    "mariadb": mariadb,
    "sqlite-wal": partial(sqlite, "wal", "full"),
    "sqlite-unsynced": partial(sqlite, "delete", "off"),
    "mapped": mapped,
}


def _write(name: str, last: int, commit: Callable[[int], None]) -> None:
    for number in range(last + 1, TRANSACTIONS_MAX):
        commit(number)
        _publish(f"{name}.ack", number)
        time.sleep(0.02)


def _publish(name: str, value: object) -> None:
    unfinished = Path(f"/tmp/{name}.new")
    unfinished.write_text(json.dumps(value))
    unfinished.rename(f"/tmp/{name}")


def main() -> None:
    found: dict[str, int | str] = {}
    for name, open_database in DATABASES.items():
        try:
            last, commit = open_database()
        except (AssertionError, IndexError, sqlite3.Error, subprocess.CalledProcessError) as error:
            found[name] = repr(error)
        else:
            found[name] = last
            threading.Thread(target=_write, args=(name, last, commit)).start()
    _publish("found.json", found)
    signal.pause()


if __name__ == "__main__":
    main()

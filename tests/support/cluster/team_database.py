"""The life of a new team's PostgreSQL, which is the same in a playground and on virtual hosts."""

import json
import time
from collections.abc import Callable

from orch_agent.id_ranges import IdShift
from support.cluster.playground_driver import wait_for

#: The stack `shop`. It starts as root and hands its data to another user, as the official image does.
STACK = """
services:
  db:
    image: postgres:17
    user: "0"
    command:
      - sh
      - -ec
      - |
        chown -R postgres $$PGDATA && chmod 700 $$PGDATA
        [ -e $$PGDATA/PG_VERSION ] || su postgres -c "PATH=$$PATH initdb --no-sync --auth-local peer"
        exec su postgres -c "PATH=$$PATH exec postgres"
    volumes: [data:/var/lib/postgresql/data]
    healthcheck: {test: [CMD, pg_isready], interval: 10s, timeout: 1m, start_period: 10m, start_interval: 1s}
volumes:
  data:
    x-orch: {backup: "@yearly", standby: STANDBY, failover: {max_loss: 30m}}
"""


def back_up_restore_and_fail_over(orch: Callable[..., str], power_off: Callable[[], object], limit_s: float) -> None:
    """Checks that the deployed `STACK` keeps its rows, its owners and its user namespace through all of these.

    Args:
        orch: runs `orch` with the given arguments, and returns its output. With `check=False`, the command may fail.
        power_off: cuts the power of the database's node.
        limit_s: how long each step may take.
    """

    def sql(statement: str) -> str:
        return orch("exec", "--user", "postgres", "shop_db", "psql", "-Atc", statement, check=False)

    def standby_time() -> str:
        copies = json.loads(orch("volume", "inspect", "shop_data"))
        return max((copy["Standby"] or {}).get("TakenAt") or "" for copy in copies)

    def wait_for_new_standby() -> None:
        before = standby_time()
        wait_for(lambda: standby_time() > before, "a newer standby", limit_s, pause_s=1)

    def expect(step: str, *rows: str) -> None:
        wait_for(lambda: tuple(sql("TABLE orders").split()) == rows, f"the rows after the {step}", limit_s, pause_s=1)
        script = "cat /proc/self/uid_map; find $PGDATA -exec stat -c %u {} + | sort -u"
        root = IdShift.for_name("shop").root
        assert orch("exec", "shop_db", "sh", "-c", script).split() == ["0", str(root), "65536", "999"]
        print(time.strftime("%T"), step, flush=True)

    wait_for(standby_time, "the standby", limit_s, pause_s=1)  # The conversion to btrfs restarts the database.
    wait_for(lambda: sql("CREATE TABLE orders AS SELECT 'saved'"), "the database", limit_s, pause_s=1)
    expect("start", "saved")
    orch("backup", "run", "shop_data")
    sql("INSERT INTO orders VALUES ('undone')")
    expect("backup", "saved", "undone")
    orch("volume", "restore", "--yes", "shop_data")
    expect("restore", "saved")
    sql("INSERT INTO orders VALUES ('replicated')")
    wait_for_new_standby()  # Its snapshot may have been taken before the last row.
    wait_for_new_standby()
    wait_for(lambda: "automatic" in orch("volume", "ls"), "the lease", limit_s, pause_s=1)
    power_off()
    expect("failover", "saved", "replicated")

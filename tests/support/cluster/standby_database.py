"""A stand-in for a database with a standby, whose rows a test can write and read."""

import os
import signal
import subprocess
from contextlib import suppress
from itertools import count
from pathlib import Path

from support.cluster.playground_driver import ORCH, Playground, Result, wait_for
from support.cluster.standbys import wait_for_standby

LIMIT_S = 90
#: The program writes a row as it stops, which it does not do while /tmp/busy exists.
STACK = """
services:
  db:
    image: test:1
    command:
      - sh
      - -c
      - trap "touch /tmp/stopping; while [ -e /tmp/busy ]; do sleep 0.1; done;
        echo stop >>/data/rows; echo stop >>/wal/rows; exit" TERM; touch /data/rows /wal/rows /tmp/up;
        sleep infinity & wait
    volumes: ["data:/data", "wal:/wal"]
    tmpfs: [/tmp]
    stop_grace_period: 1m
    deploy: {placement: {constraints: [%(constraint)s]}}
volumes:
  data: {x-orch: {standby: 2s%(policy)s}}
  wal: {x-orch: {standby: 2s%(policy)s}}
"""
_NUMBERS = count()


class Database:
    """A stack with two volumes that get the same rows. It starts with the row `first`, which its standby has."""

    def __init__(self, cluster: Playground, *, role: str = "worker", policy: str = "") -> None:
        cluster.recover(LIMIT_S)
        self.cluster = cluster
        self.stack = f"shop{next(_NUMBERS)}"
        self.volume = f"{self.stack}_data"
        #: The manager that gets the commands.
        self.manager = 1
        cluster.deploy(self.stack, STACK % {"policy": policy, "constraint": f"node.role == {role}"}, limit_s=LIMIT_S)
        self.write("first")
        self.node = self.place()[0]
        self.standby = wait_for_standby(cluster, self.volume, LIMIT_S)

    def orch(self, *arguments: str, ok: bool = True) -> Result:
        return self.cluster.orch(*arguments, ok=ok, node=self.manager, limit_s=2 * LIMIT_S)

    def place(self, on: str = "") -> tuple[str, Path]:
        """Waits for the program. Returns its node, and the root directory that it sees."""

        def find() -> tuple[str, Path] | None:
            for task in self.cluster.running(f"{self.stack}_db"):
                root = Path(f"/proc/{task.status.container.pid}/root")
                for node in self.cluster.nodes:
                    with suppress(OSError):
                        is_there = (root / "data").samefile(self.directory(node.hostname))
                        if is_there and on in ("", node.hostname) and (root / "tmp/up").exists():
                            return node.hostname, root
            return None

        return wait_for(find, f"the database {on}", LIMIT_S)

    def directory(self, node: str, volume: str = "") -> Path:
        return self.cluster.node_layout(node).state_dir / "volumes" / (volume or self.volume) / "_data"

    def write(self, row: str, root: Path | None = None) -> None:
        root = root or self.place()[1]
        for name in ("data", "wal"):
            with (root / name / "rows").open("a") as file:
                print(row, file=file, flush=True)
                os.fsync(file.fileno())

    def rows(self, on: str = "") -> list[str]:
        root = self.place(on)[1]
        data, wal = ((root / name / "rows").read_text().split() for name in ("data", "wal"))
        assert data == wal
        return data

    def saved_rows(self, node: str, volume: str = "") -> list[str]:
        """Exports a copy."""
        path = self.cluster.folder / "export.tar"
        path.unlink(missing_ok=True)
        self.orch("volume", "export", "--from", node, volume or self.volume, str(path))
        return subprocess.check_output(["tar", "-xOf", path, "--wildcards", "*rows"], text=True).split()

    def start(self, *arguments: str) -> tuple[subprocess.Popen[str], int]:
        """Starts a command through a manager that does not lead. Returns it, and the leader."""
        leader = self.cluster.leader()
        host = f"unix://{self.cluster.node_layout(leader % 3 + 1).manager_socket}"
        return subprocess.Popen([ORCH, "--host", host, *arguments], text=True, stderr=subprocess.PIPE), leader

    def shut_down(self, node: str) -> None:
        daemon = self.cluster.process("orchd", node)
        daemon.send(signal.SIGPWR)
        wait_for(lambda: not daemon.is_alive(), "the shutdown", 2 * LIMIT_S)
        self.cluster.power_off(node)

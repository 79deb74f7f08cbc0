"""The faults. Each one registers its own repair."""

import errno
import os
import random
import struct
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from e2e.faults.driver import MANAGERS, NODES, CommandError, Driver

KINDS = ("kill", "pause", "partition", "power", "blackout", "clock", "disk", "broken_disk", "drain")
ETCD_KINDS = ("etcd_kill", "etcd_partition")


def prepare_clocks(driver: Driver) -> None:
    driver.clocks.mkdir()
    source = Path(__file__).with_name("clock.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-O1", "-o", driver.clocks / "clock.so", source, "-ldl"], check=True)
    for node in NODES:
        (driver.clocks / node).write_bytes(bytes(8))


class Faults(ExitStack):
    """The faults of one round; leaving the context repairs them.

    Args:
        driver: the playground.
        rng: chooses the details.
        unreachable: receives the nodes that keep their containers but may lose contact with the leader.
    """

    def __init__(self, driver: Driver, rng: random.Random, unreachable: set[str]) -> None:
        super().__init__()
        self._driver, self._rng, self._unreachable = driver, rng, unreachable
        self._event, self._playground = driver.report.event, driver.playground
        self._cuts: list[str] = []

    def kill(self, node: str) -> None:
        part = self._rng.choice(("orchd", "manager", "supervisor", "keeper", "network"))
        if part == "orchd" or (part == "manager" and node == NODES[-1]):
            part = "orchd"
            self._unreachable.add(node)
        self._playground("kill", node, "--part", part)
        self._event("kill", node=node, part=part)

    def pause(self, node: str) -> None:
        self._unreachable.add(node)
        self.callback(self._playground, "kill", node, "--signal", "CONT")
        self._playground("kill", node, "--signal", "STOP")
        self._event("pause", node=node)

    def partition(self, node: str) -> None:
        others = ",".join(other for other in (*NODES, *self._driver.members) if other != node)
        self._unreachable.add(node)
        self._cut("partition", self._rng.choice((node, f"{node}>{others}", f"{others}>{node}")))

    def _cut(self, kind: str, cut: str) -> None:
        self._cuts.append(cut)  # each command replaces the previous partition
        self.callback(self._playground, "heal")
        self._playground("partition", *self._cuts)
        self._event(kind, cut=cut)

    def etcd_kill(self, _node: str) -> None:
        """Kills one or two members of etcd, or cuts their power."""
        part = self._rng.choice(("etcd", "all"))
        for member in self._rng.sample(self._driver.members, self._rng.choice((1, 1, 2))):
            self._playground("kill", member, "--part", part)
            self.callback(self._playground, "start", member)
            self._event("etcd_kill", member=member, part=part)

    def etcd_partition(self, node: str) -> None:
        """Cuts a member off from everything or from its peers, splits etcd, or cuts a manager off from etcd."""
        member, *peers = self._rng.sample(self._driver.members, len(self._driver.members))
        manager, members = node if node in MANAGERS else MANAGERS[0], ",".join(self._driver.members)
        cuts = (member, f"{member}|{','.join(peers)}", members.replace(",", "|"), f"{manager}|{members}")
        self._cut("etcd_partition", self._rng.choice((*cuts, f"{members}>{manager}")))

    def power(self, node: str) -> None:
        """Cuts the power. An unsynced file shows afterwards whether data was really lost."""
        canary = self._driver.state / node / "unsynced"
        canary.write_text("canary")
        self._playground("kill", node)
        self.callback(self._power_on, node, canary)
        self._event("power", node=node)

    def _power_on(self, node: str, canary: Path) -> None:
        self._playground("start", node)
        survived = canary.exists() and canary.read_text() == "canary"
        self._driver.report.counts["unsynced file survived" if survived else "unsynced file lost"] += 1
        canary.unlink(missing_ok=True)

    def blackout(self, first: str) -> None:
        self._event("blackout")
        for node in sorted((*NODES, *self._driver.members), key=lambda node: node != first):
            self._playground("kill", node)

    def clock(self, node: str) -> None:
        """Steps a clock, within the hour that certificates allow. It stays wrong in the following rounds."""
        offset_s = self._rng.choice((-3000, -90, 20, 600, 3000))
        with (self._driver.clocks / node).open("r+b") as file:
            file.write(struct.pack("q", offset_s))
        before_s = time.time()
        seen_s = float(self._playground("exec", node, "--", sys.executable, "-c", "import time; print(time.time())"))
        if not before_s <= seen_s - offset_s <= time.time():
            raise CommandError(f"the clock of {node} did not step")
        self._event("clock", node=node, offset_s=offset_s)

    def disk(self, node: str) -> None:
        """Allocates all free space of the node's own file system."""
        directory = self._driver.state / node
        if not directory.is_mount():
            raise CommandError(f"{directory} is not a file system of its own, so it is not filled")
        self._unreachable.add(node)
        self.callback((directory / "ballast").unlink, missing_ok=True)
        size, chunk = 0, 1 << 30
        with (directory / "ballast").open("wb") as file:
            while chunk >= 1024:
                try:
                    os.posix_fallocate(file.fileno(), size, chunk)
                    size += chunk
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    chunk //= 2
        self._event("disk", node=node, free_blocks=os.statvfs(directory).f_bavail)

    def broken_disk(self, node: str) -> None:
        """Makes a node's disk fail or hang while the node stays up."""
        state = self._rng.choice(("dead", "read-only", "hang"))
        self._unreachable.add(node)
        self.callback(self._playground, "disk", node, "ok")
        self._playground("disk", node, state)
        self._event("broken_disk", node=node, state=state)

    def drain(self, _node: str) -> None:
        """Drains the worker, which has no volume."""
        update = ("node", "update", NODES[-1], "--availability")
        self.callback(self._driver.retry, *update, "active")
        self._driver.retry(*update, "drain")
        self._event("drain", node=NODES[-1])

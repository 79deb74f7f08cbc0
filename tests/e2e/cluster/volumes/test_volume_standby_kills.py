"""Whichever process dies at whichever step of a copy, no task stays frozen and the recorded standby is whole."""

import hashlib
import os
import signal
import time
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path

import pytest

from orch_agent.volumes.btrfs import subvolumes
from orch_images.files import sync_tree
from orch_playground.processes import ProcessId
from support.cluster.interruptions import is_frozen, programs
from support.cluster.playground_driver import Playground, wait_for
from support.cluster.standbys import snapshots_on, standby_of, standby_playground, wait_for_standby

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
STACK = """
services:
  db:
    image: test:1
    init: true
    command: [sh, -c, 'while echo >> /data/ticks; do sleep 0.05; done']
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.role == worker]}}
volumes:
  data: {x-orch: {standby: 2s}}
"""
MANAGER = "node-1"
#: More than the buffers between the nodes hold.
BLOB_BYTES = 96 << 20
STEPS = ("frozen", "streaming", "arrived", "deleting")
VICTIMS = ("source-orchd", "source-supervisor", "source-power", "target-orchd", "target-power", "leader-manager")
CASES = [*product(STEPS, VICTIMS), *product(["streaming"], ("source-send", "target-receive", "target-helper"))]


class Shop:
    """A database on one worker, with its standby on the other."""

    def __init__(self, cluster: Playground) -> None:
        self.cluster = cluster
        self.target = wait_for_standby(cluster, "shop_data")
        self.source = "node-2" if self.target == "node-3" else "node-3"
        self.data = cluster.node_layout(self.source).state_dir / "volumes/shop_data/_data"

    def number(self, role: str) -> int:
        return self.cluster.node_layout({"source": self.source, "target": self.target, "leader": MANAGER}[role]).number

    def snapshots(self, role: str) -> list[Path]:
        return snapshots_on(self.cluster, self.number(role), "shop_data")

    def write_blob(self, size_bytes: int) -> None:
        """Replaces a file that starts with the checksum of its rest."""
        content = os.urandom(size_bytes)
        with (self.data / "new").open("wb", buffering=0) as file:
            file.write(hashlib.sha256(content).digest() + content)
            os.fsync(file.fileno())
        (self.data / "new").rename(self.data / "blob")

    def stop_at(self, step: str, task_pid: int) -> ProcessId:
        """Stops the process that would get past a step, and returns it."""
        if step == "streaming":
            return self._stop_receiver()
        role, part, is_reached = {
            "frozen": ("source", "orchd", lambda: is_frozen(task_pid)),
            "arrived": ("target", "orchd", lambda: len(self.snapshots("target")) > 1),
            "deleting": ("leader", "manager", self._is_half_cleaned),
        }[step]
        process = self.cluster.process(part, self.number(role))
        return _stop_when(lambda: process if is_reached() else None, is_reached)

    def _stop_receiver(self) -> ProcessId:
        """Stops ``btrfs receive`` while ``btrfs send`` still runs. Each increment is large until that has worked."""
        cluster, source, target = self.cluster, self.number("source"), self.number("target")
        staging = cluster.node_layout(target).state_dir / "volumes/.pool/staging"

        def find() -> ProcessId | None:
            if not any(staging.iterdir()):
                self.write_blob(BLOB_BYTES)
                wait_for(lambda: any(staging.iterdir()), "the next copy", 60)
            return next(iter(programs(cluster, target, "receive")), None)

        def is_early() -> bool:
            is_large = (self.snapshots("source")[-1] / "blob").stat().st_size > BLOB_BYTES
            return is_large and bool(programs(cluster, source, "send"))

        return _stop_when(find, is_early)

    def _is_half_cleaned(self) -> bool:
        source, target = self.snapshots("source"), self.snapshots("target")
        return len(source) != len(target) and source[-1].name == target[-1].name

    def kill(self, victim: str) -> None:
        role, _, part = victim.partition("-")
        node = self.number(role)
        if part == "power":
            self.cluster.power_off(node)
        elif part in ("send", "receive", "helper"):
            (program,) = programs(self.cluster, node, "receive_helper" if part == "helper" else part)
            program.kill()
        else:
            self.cluster.kill(part, node)

    def wait_until_writing(self) -> None:
        before = (self.data / "ticks").stat().st_size
        wait_for(lambda: (self.data / "ticks").stat().st_size > before + 1, "the database to write", 60)


def _stop_when(find: Callable[[], ProcessId | None], is_reached: Callable[[], bool]) -> ProcessId:
    """A step can be over before the signal arrives. The next copy then offers another chance."""
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        if process := find():
            process.send(signal.SIGSTOP)
            if is_reached():
                return process
            process.send(signal.SIGCONT)
        time.sleep(0.001)
    pytest.fail("the step was never caught")


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Shop]:
    with standby_playground(tmp_path_factory.mktemp("kills"), busybox) as playground:
        playground.deploy("shop", STACK)
        created = Shop(playground)
        created.write_blob(1 << 20)
        wait_for_standby(playground, "shop_data")
        yield created


@pytest.mark.parametrize(("step", "victim"), CASES)
def test_an_interrupted_copy_does_no_harm(shop: Shop, step: str, victim: str) -> None:
    """The database continues, the standby on record is on its node's disk, and the next copy needs no manual repair."""
    cluster = shop.cluster
    (task,) = cluster.wait_running("shop_db", 1)
    stopped = shop.stop_at(step, task.status.container.pid)
    # No later snapshot is taken while this exists, so none can hide a damaged one.
    subvolumes.create(shop.data / "nested")
    sync_tree(shop.data)
    shop.kill(victim)
    if victim != "source-power":
        shop.wait_until_writing()  # while orchd is still gone or stopped
    stopped.send(signal.SIGCONT)
    cluster.start()
    wait_for(lambda: "'nested'" in cluster.orch("status", ok=False).stdout.partition("Recent")[0], "an attempt", 90)
    shop.wait_until_writing()
    if victim != "source-power":
        assert [each.id for each in cluster.wait_running("shop_db", 1)] == [task.id]
    node, taken_ms = standby_of(cluster, "shop_data")
    (recorded,) = (each for each in shop.snapshots("target") if each.name.startswith(str(taken_ms)))
    blob = (recorded / "blob").read_bytes()
    assert (node, hashlib.sha256(blob[32:]).digest()) == (shop.target, blob[:32])

    shop.write_blob(1 << 20)
    subvolumes.remove(shop.data / "nested")
    assert wait_for_standby(cluster, "shop_data") == shop.target
    staging = recorded.parents[2] / "staging"
    wait_for(lambda: len(shop.snapshots("source") + shop.snapshots("target")) == 2, "the old snapshots to go")
    wait_for(lambda: not any(staging.iterdir()), "the staging directory to go")
    assert step != "streaming" or not stopped.is_alive()

"""Whichever process dies at whichever step of a backup, no task stays frozen and the last good backup stays."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from pathlib import Path

import pytest

from orch_playground.processes import ProcessId
from support.cluster.interruptions import is_frozen, programs
from support.cluster.playground_driver import ORCH, Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
#: It keeps one backup, so that forgetting too early leaves none. Touching the blob gives the last pass some work.
STACK = """
services:
  db:
    image: test:1
    init: true
    command: [sh, -c, 'while touch /data/blob; do echo >> /data/ticks; sleep 0.05; done']
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.role == worker]}}
volumes:
  data:
    x-orch: {backup: {cron: "@yearly", max_pause: 8s, keep: {last: 1}}}
"""
BLOB = os.urandom(1 << 20) * 16
STEPS = ("copying", "frozen", "saving", "forgetting", "state")
#: The "program" is restic, or the process that runs rsync.
VICTIMS = ("client", "program", "orchd", "supervisor", "manager", "power")
COPIER = "rsync_helper"
MANAGER, WORKER = 1, 2


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A manager, and a worker with a database that has one backup."""
    playground = Playground(f"kills-{os.getpid()}", unique_subnet(6), tmp_path_factory.mktemp("kills"), workers=1)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.orch("backup", "target", "set", str(playground.folder / "target"))
        playground.orch("cluster", "update", "--backup-min-age=0")
        playground.deploy("shop", STACK)
        with (volumes(playground) / "shop_data/_data/blob").open("wb", buffering=0) as file:
            file.write(BLOB)
            os.fsync(file.fileno())
        playground.orch("backup", "run")
        yield playground


def volumes(cluster: Playground) -> Path:
    return cluster.node_layout(WORKER).state_dir / "volumes"


def stop_at(cluster: Playground, step: str, node: int, task_pid: int) -> ProcessId | None:
    """Stops the program in the middle of a step, by letting it run in short bursts. Returns None if it got past."""
    argument = {"saving": "backup", "forgetting": "forget", "state": "--stdin"}.get(step, COPIER)
    locks = cluster.folder / "target" / ("state" if step == "state" else "volumes/shop_data") / "locks"

    def is_reached() -> bool:
        if step == "copying":
            return any(volumes(cluster).glob(".staging-*/_data/*blob*"))
        return is_frozen(task_pid) if step == "frozen" else any(len(path.name) == 64 for path in locks.iterdir())

    def find() -> list[ProcessId]:
        """Skips the dry run that comes before `forget`, because it takes no lock."""
        return [each for each in programs(cluster, node, argument) if each not in programs(cluster, node, "--dry-run")]

    program = wait_for(find, f"the program for {step}", 90)[0]
    while program.is_alive():
        program.send(signal.SIGSTOP)
        if is_reached():
            return program
        program.send(signal.SIGCONT)
        time.sleep(0.002)
    return None


@contextmanager
def backup_stopped_at(
    cluster: Playground, step: str, node: int, task_pid: int
) -> Iterator[tuple[subprocess.Popen[str], ProcessId]]:
    """Starts a backup, and yields its client and its stopped program.

    On a busy machine, a burst can last longer than a short step. The backup then finishes, and another is started.
    """
    command = [str(ORCH), "--host", f"unix://{cluster.node.manager_socket}", "backup", "run"]
    for _ in range(5):
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as client:
            try:
                if program := stop_at(cluster, step, node, task_pid):
                    yield client, program
                    return
                output, _ = client.communicate(timeout=120)
                assert client.returncode == 0, output
            finally:
                client.kill()
    pytest.fail(f"the program has always ended before {step}")


def wait_until_writing(cluster: Playground) -> None:
    ticks = volumes(cluster) / "shop_data/_data/ticks"
    before = ticks.stat().st_size
    wait_for(lambda: ticks.stat().st_size > before + 1, "the database to write", 60)


@pytest.mark.parametrize(("step", "victim"), list(product(STEPS, VICTIMS)))
def test_an_interrupted_backup_does_no_harm(cluster: Playground, step: str, victim: str) -> None:
    """The database continues, the newest backup is whole, and the next one needs no manual repair."""
    (task,) = cluster.wait_running("shop_db", 1)
    node = MANAGER if step == "state" else WORKER
    with backup_stopped_at(cluster, step, node, task.status.container.pid) as (client, program):
        if victim == "client":
            client.kill()
        elif victim == "program":
            program.kill()
        elif victim == "power":
            cluster.power_off(node)
        else:
            cluster.kill(victim, MANAGER if victim == "manager" else node)
        if victim != "power":
            wait_until_writing(cluster)  # while orchd is still gone, or the program still hangs
        program.send(signal.SIGCONT)
        cluster.start()
        output, _ = client.communicate(timeout=120)
    assert "Traceback" not in output
    wait_for(lambda: not program.is_alive(), "the program to end", 60)
    wait_for(lambda: not cluster.orch("volume", "ls", "--node", "node-2", ok=False).status, "the worker", 90)
    wait_until_writing(cluster)
    if victim != "power":
        assert [each.id for each in cluster.wait_running("shop_db", 1)] == [task.id]
    trial = f"{step}-{victim}"
    cluster.orch("volume", "restore", "shop_data", "--as", trial, "--node", "node-2")
    is_whole = (volumes(cluster) / trial / "_data/blob").read_bytes() == BLOB
    assert is_whole
    assert "warning" not in cluster.orch("backup", "run").stderr
    assert "backup" not in cluster.orch("status", ok=False).stdout.partition("Recent")[0]
    wait_for(lambda: not any(volumes(cluster).glob(".staging-*")), "the second copy to go", 60)


def test_the_repositories_are_sound_afterwards(cluster: Playground) -> None:
    """Restic reads all that the interrupted backups have left."""
    cluster.orch("backup", "check")

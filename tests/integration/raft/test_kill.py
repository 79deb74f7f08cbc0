"""A manager loses no acknowledged writes when it is killed."""

import asyncio
import random
import subprocess
import sys
import time
from pathlib import Path

import pytest

from orch_consensus.datastore import Member
from orch_raft.driver import EmbeddedDatastore
from orch_raft.storage import bootstrap_cluster
from support.paths import TESTS
from support.raft.counting_machine import CountingMachine

pytestmark = pytest.mark.slow

KILLS = 12
MEMBER = Member(1, "node-1")


def test_sigkill_keeps_acknowledged_writes(tmp_path: Path) -> None:
    """After repeated random kills, every acknowledged command is present once and in order."""
    directory = tmp_path / "raft"
    bootstrap_cluster(directory, MEMBER)
    seed = time.time_ns()
    rng = random.Random(seed)
    acknowledged: list[str] = []
    for run in range(10 * KILLS):
        if run >= KILLS and len(acknowledged) > 100:  # a slow machine needs more runs
            break
        printed = kill_after(directory, run, rng.uniform(0.0, 0.35))
        acknowledged += printed.split("\n")[1:-1]
    assert len(acknowledged) > 100, f"hardly anything was acknowledged (seed {seed})"
    commands = asyncio.run(read_back(directory))
    assert len(commands) == len(set(commands)), "a command was applied twice"
    missing = set(acknowledged) - set(commands)
    assert not missing, f"{len(missing)} acknowledged commands lost, first {sorted(missing)[:3]} (seed {seed})"
    last: dict[str, int] = {}
    for command in commands:
        writer, number = command.rsplit(".", 1)
        assert int(number) == last.get(writer, -1) + 1
        last[writer] = int(number)


def kill_after(directory: Path, run: int, delay_s: float) -> str:
    """Starts the writer, kills it `delay_s` after it is ready, and returns its output."""
    script = TESTS / "support/raft/killed_writer.py"
    output = directory.parent / f"output-{run}"
    with output.open("w") as stream:
        process = subprocess.Popen([sys.executable, str(script), str(directory), str(run)], stdout=stream)
    deadline_s = time.monotonic() + 20
    while not output.read_text().startswith("ready\n"):
        assert process.poll() is None, "the writer exited unexpectedly"
        assert time.monotonic() < deadline_s, "the writer was not ready in time"
        time.sleep(0.005)
    time.sleep(delay_s)
    assert process.poll() is None, "the writer exited unexpectedly"
    process.kill()
    process.wait()
    return output.read_text()


async def read_back(directory: Path) -> list[str]:
    """Returns the commands in the log."""
    machine = CountingMachine()
    datastore = EmbeddedDatastore(directory, machine)
    await datastore.start()
    await datastore.stop()
    return [command.decode() for command in machine.commands]

"""Routine trouble never ends a default lease. `ORCH_TEST_LEASE_MINUTES` sets how long the trouble goes on."""

import itertools
import json
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from orch_network.datapath.fence import boot_time_ms
from orch_proto import defaults
from support.cluster.ledger import STACK, VOLUME, wait_for_lease, writing
from support.cluster.old_release import OldHosts
from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.cluster.standbys import SHORT_DEFAULTS, install_with_defaults

MINUTES = float(os.environ.get("ORCH_TEST_LEASE_MINUTES", "3"))
WORKER = 4
LIMIT_S = 180


@contextmanager
def overloaded(directory: Path) -> Iterator[None]:
    """Runs two busy loops, and saturates the disk of a directory with synced writes."""
    write = f"while :; do dd if=/dev/zero of={directory}/load bs=1M count=128 conv=notrunc,fsync status=none; done"
    processes = [subprocess.Popen(["sh", "-c", script]) for script in ("while :; do :; done",) * 2 + (write,)]
    try:
        yield
    finally:
        for process in processes:
            process.kill()
            process.wait()


@contextmanager
def lease_ages(playground: Playground) -> Iterator[list[float]]:
    """Samples how many seconds of the worker's lease are used up, and yields the growing list of samples."""
    host = playground.node_layout(WORKER)
    ages_s: list[float] = [0]
    stop = threading.Event()

    def sample() -> None:
        while not stop.wait(0.1):
            if (host.state_dir / "volumes/.leased" / VOLUME).exists():
                with suppress(OSError, KeyError):
                    until_ms = json.loads((host.run_dir / "leases.json").read_text())["until_ms"][VOLUME]
                    ages_s.append((defaults.LEASE_MS - until_ms + boot_time_ms()) / 1000)

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield ages_s
    finally:
        stop.set()
        thread.join()


def restart_orchd(playground: Playground, number: int) -> None:
    daemon = playground.process("orchd", number)
    playground.playground("kill", f"node-{number}", "--part", "orchd", "--signal", "TERM")
    wait_for(lambda: not daemon.is_alive(), "orchd to exit", LIMIT_S)
    playground.restart_daemon(number)


def cause_trouble(playground: Playground, trouble: str) -> None:
    leader = playground.leader()
    log = playground.node_layout(WORKER).log_file
    sessions = log.read_text().count("session.opened")
    match trouble:
        case "the leader loses power":
            playground.power_off(leader)
        case "the leader hangs":
            playground.freeze(leader, "manager")
        case "the leader's orchd restarts":
            restart_orchd(playground, leader)
        case "the worker's orchd restarts":
            restart_orchd(playground, WORKER)
        case "the worker's orchd crashes":
            playground.kill("orchd", WORKER)
            playground.restart_daemon(WORKER)
    wait_for(lambda: log.read_text().count("session.opened") > sessions, "a new session", LIMIT_S)
    playground.recover(LIMIT_S)


TROUBLES = (
    "the leader loses power",
    "the leader hangs",
    "the worker's orchd crashes",
    "the leader's orchd restarts",
    "the worker's orchd restarts",
)


@pytest.mark.long
@pytest.mark.timeout(60 * MINUTES + 900)
def test_routine_trouble_causes_no_failover_and_silences_no_task(tmp_path: Path, busybox: str) -> None:
    """An upgrade from the last release is followed by elections and restarts, with a saturated disk and CPU."""
    playground = Playground(f"endurance-{os.getpid()}", unique_subnet(5), tmp_path, managers=3, workers=1)
    hosts = OldHosts(playground, **SHORT_DEFAULTS)
    worker = playground.node_layout(WORKER)
    with ExitStack() as stack:
        with hosts.old_command():
            stack.enter_context(running_playground(playground))
            build_test_image(playground, Path(busybox))
            playground.orch("volume", "create", "--node", worker.hostname, "--label", "orch.snapshots=btrfs", VOLUME)
            playground.deploy("ledger", STACK.replace("PERIOD", "10s"), limit_s=LIMIT_S)
        assert wait_for_lease(playground) == WORKER
        (task,) = playground.running("ledger_db")
        acks = stack.enter_context(writing(playground, "row"))
        ages_s = stack.enter_context(lease_ages(playground))
        upgrade = hosts.upgrade()
        assert not upgrade.status, upgrade
        playground.program = install_with_defaults(**SHORT_DEFAULTS)
        stack.enter_context(overloaded(worker.state_dir))
        end_s = time.monotonic() + 60 * MINUTES
        for trouble in itertools.takewhile(lambda _: time.monotonic() < end_s, itertools.cycle(TROUBLES)):
            first = len(ages_s)
            cause_trouble(playground, trouble)
            assert wait_for_lease(playground, LIMIT_S) == WORKER
            print(f"{trouble}: {max(ages_s[first:], default=0):.1f} s between renewals")
            assert "lease.ended" not in worker.log_file.read_text()
        print(f"longest gap between renewals: {max(ages_s):.1f} s, of a lease of {defaults.LEASE_MS // 1000} s")
        assert "disk.failed" not in worker.log_file.read_text()
        assert [each.id for each in playground.running("ledger_db")] == [task.id]
        assert {ack.node for ack in acks} == {WORKER}

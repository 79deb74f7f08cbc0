"""A rolling reboot of three managers under load.

Run it with ``-s`` to see the figures for docs/internals/benchmarks.md.
"""

import json
import re
import time
from pathlib import Path

import pytest

from support.cluster import load
from support.cluster.playground_driver import wait_for
from support.guest.hosts import Host, booted
from support.guest.installed_site import form_cluster, has_three_managers
from support.guest.loaded_site import PORT, deploy

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

REQUESTS_PER_S = 5
SETTLE_S = 300


def is_settled(host: Host) -> bool:
    """Returns whether an operator would continue to the next node."""
    return has_three_managers(host) and "6/6" in host.run("orch service ls", check=False)


def timed_reboot(host: Host) -> float:
    """Returns the seconds from the reboot command until the host answers over SSH again."""
    started = time.monotonic()
    host.reboot()
    return time.monotonic() - started


def orchd_stop_s(host: Host) -> float:
    """Returns how long systemd waited for orchd during the last shutdown."""
    lines = host.run("journalctl --boot=-1 --output=json UNIT=orchd.service JOB_TYPE=stop").splitlines()
    started, ended = (int(json.loads(line)["__MONOTONIC_TIMESTAMP"]) for line in lines[-2:])
    return (ended - started) / 1e6


def reboot_under_load(host: Host, hosts: list[Host]) -> tuple[float, load.Tally]:
    """Reboots a host while all hosts get requests, until the cluster has settled."""
    addresses = [f"{'optional' if item is host else 'new'}:{item.address}:{PORT}" for item in hosts]
    requests = load.Load(REQUESTS_PER_S * len(hosts), addresses, str(host.namespace))
    try:
        seconds = timed_reboot(host)
        wait_for(lambda: is_settled(host), f"{host.name} is back in the cluster", SETTLE_S)
    finally:
        requests.end()
    tally = requests.tally()
    tally.answered -= tally.by_server[load.UNREACHABLE]
    return seconds, tally


def reboot_without_orch(host: Host) -> float:
    """Times a reboot with orchd disabled. The other hosts keep running, as they share this machine's CPUs."""
    host.run("systemctl disable orchd")
    host.reboot()
    seconds = timed_reboot(host)
    host.run("systemctl enable --now orchd")
    wait_for(lambda: is_settled(host), f"{host.name} is back in the cluster", SETTLE_S)
    return seconds


def test_a_rolling_reboot_loses_no_request(tmp_path: Path, busybox: str) -> None:
    """The other nodes answer every request, and the rebooting node answers every connection that it accepts.

    orchd has stopped all tasks and notified the leader before systemd continues, so systemd never has to kill anything.
    """
    with booted(3, tmp_path, prepare=Host.install) as hosts:
        form_cluster(hosts)
        deploy(hosts[0], Path(busybox))
        for host in hosts:
            seconds, tally = reboot_under_load(host, hosts)
            print(f"{host.name}: reboot in {seconds:.1f} s, orchd stopped in {orchd_stop_s(host):.1f} s; {tally}")
            assert tally.answered
            assert not tally.failures, tally
            journal = host.run("journalctl --boot=-1 --unit='orch*' --output=cat")
            assert re.search(r"node\.stopped.*leader_informed\W+true", journal, re.IGNORECASE), journal[-4000:]
            assert not re.search(r"left-over|remains running|Killing process", journal), journal[-4000:]
        for host in hosts:
            print(f"{host.name}: reboot without orch in {reboot_without_orch(host):.1f} s")

"""Follows docs/guides/nodes.md on two hosts that boot with systemd, from installation to removal."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from support.cluster.old_release import NEXT_VERSION
from support.guest.hosts import Host, booted
from support.guest.installed_site import (
    REMOVE,
    assert_only_data_is_left,
    start_site,
    wait_for_nodes,
    wait_for_site,
)
from support.guest.releases import install_command

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

#: On systemd-analyze's scale from 0 to 100.
MAX_EXPOSURE = 63
SHELL_FILES = (
    "/usr/share/man/man1/orch.1.gz /usr/share/bash-completion/completions/orch "
    "/usr/share/zsh/vendor-completions/_orch /usr/share/fish/vendor_completions.d/orch.fish"
)
PRIVILEGED = """\
services:
  tool:
    image: box:1
    init: true
    command: [sleep, "3600"]
    privileged: true
    volumes: ["memory:/data"]
    deploy: {placement: {constraints: [node.hostname == node2]}}
volumes:
  memory: {driver_opts: {type: tmpfs, device: tmpfs}}
"""


def test_the_life_of_two_hosts(tmp_path: Path, busybox: str) -> None:
    """A cluster survives an upgrade, a firewall, reboots and a power cut, and its removal leaves nothing behind."""
    with booted(2, tmp_path) as (manager, worker):
        try:
            with ThreadPoolExecutor() as pool:
                fresh = pool.submit(install, worker)
                start_site(manager, Path(busybox))
                upgrade(manager)
                fresh.result()
            for step in STEPS:
                print(time.strftime("%T"), step.__name__, flush=True)
                step(manager, worker)
        finally:
            for host in (manager, worker):
                (tmp_path / f"{host.name}.journal").write_text(host.run("journalctl", check=False))


def install(host: Host) -> None:
    """The daemon answers as soon as the installer returns."""
    assert "orch cluster init" in host.run(f"umask 027 && {install_command()} && test -S /run/orch/orchd.sock")
    _assert_usable_without_root(host)


def upgrade(host: Host) -> None:
    """An upgrade to the same code under a higher version number keeps the containers."""
    before = host.run("pgrep httpd")
    output = host.run(f"{install_command(NEXT_VERSION)} && orch-activate")
    assert f"orchd is running version {NEXT_VERSION}" in output
    assert "cluster init" not in output
    _assert_usable_without_root(host)
    wait_for_site(host)
    assert host.run("pgrep httpd") == before


def join_behind_firewall(manager: Host, worker: Host) -> None:
    """Joining, published ports and the overlay work behind the guide's firewall."""
    for host in (manager, worker):
        enter_nodes = f"s/^define NODES4 = .*/define NODES4 = {{ {manager.address}, {worker.address} }}/"
        host.run(
            f"sed '{enter_nodes}' /opt/orch/share/firewall.nft >/etc/nftables.conf && systemctl enable --now nftables"
        )
    worker.run(manager.run("orch cluster token worker | grep -o 'orch cluster join.*'"))
    wait_for_site(manager, worker)
    assert "swap" not in manager.run("orch node ps --no-trunc node2")
    manager.run("orch doctor network")


def check_sandbox(manager: Host, worker: Host) -> None:
    """The daemon is confined, but a privileged container is as unconfined as root on the host."""
    worker.run(f"systemd-analyze security --threshold={MAX_EXPOSURE} orchd")
    assert set(worker.run("ps -C haproxy -o user:20=").split()) == {"orch-proxy"}
    assert worker.run("systemctl is-enabled haproxy", check=False).strip() == "disabled"
    manager.write("admin.yml", PRIVILEGED)
    manager.run("orch deploy --grant --stack admin admin.yml")
    status = 'grep -E "^(CapBnd|NoNewPrivs|Seccomp):" /proc/self/status'
    actions = "mount -t tmpfs none /data && unshare -U true && head -c1 /dev/ubda >/data/x && chmod u+s /data/x"
    assert manager.run(f"orch exec admin_tool sh -c '{actions} && {status}'") == worker.run(status)
    manager.run("orch cp admin.yml admin_tool:/data/ && orch top admin_tool && orch stack rm admin")


def restart_daemons(manager: Host, worker: Host) -> None:
    """A restart stops no container and causes no warning. The manager answers when the restart returns."""
    before = [host.run("pgrep httpd") for host in (manager, worker)]
    manager.run("systemctl restart orchd && orch node ls")
    worker.run("systemctl restart orchd")
    assert "left-over" not in worker.run("journalctl -u orchd")
    assert [host.run("pgrep httpd") for host in (manager, worker)] == before


def fill_run_directory(manager: Host, worker: Host) -> None:
    """A node is unhealthy while /run is full."""
    worker.run("fallocate -l $(df -B1 --output=avail /run | tail -1) /run/filler")
    wait_for_nodes(manager, "Ready", "Unhealthy")
    worker.run("rm /run/filler")
    wait_for_nodes(manager, "Ready", "Ready")


def reboot_each(manager: Host, worker: Host) -> None:
    """Tasks return after a reboot, and the journal keeps every process's lines with their priorities."""
    for host in (worker, manager):
        host.reboot()
        wait_for_site(manager, worker)
    entries = [json.loads(line) for line in worker.run("journalctl -b -1 -u 'orch*' -o json").splitlines()]
    for text, priority in (
        ("orchd.started", "6"),
        ("runtime keeper.started", "6"),
        ("runtime supervisor.started", "6"),
        ('network: {"event": "network.started"', "6"),
        ("node.unhealthy", "3"),
    ):
        assert {entry["PRIORITY"] for entry in entries if text in entry["MESSAGE"]} == {priority}, text


def cut_power(manager: Host, worker: Host) -> None:
    """Tasks return after both hosts lose power, and the last acknowledged write is kept."""
    manager.run("echo value | orch secret create last-write -")
    for host in (manager, worker):
        host.power_off()
    for host in (manager, worker):
        host.power_on()
    for host in (manager, worker):
        host.wait_for_boot()
    wait_for_site(manager, worker)
    assert "last-write" in manager.run("orch secret ls")


def remove(manager: Host, worker: Host) -> None:
    """A manager that other nodes depend on needs ORCH_FORCE. Neither host keeps anything but its data."""
    assert "quorum" in manager.run(f"! {REMOVE} 2>&1")
    wait_for_site(manager, worker)
    for host, command in ((worker, REMOVE), (manager, f"ORCH_FORCE=yes {REMOVE}")):
        assert "/var/lib/orch" in host.run(command)
        assert_only_data_is_left(host)


STEPS = (join_behind_firewall, check_sandbox, restart_daemons, fill_run_directory, reboot_each, cut_power, remove)


def _assert_usable_without_root(host: Host) -> None:
    host.run("usermod -aG orch admin && su - admin -c 'orch node info && cat /opt/orch/share/docs/README.md'")
    host.run(f"su - admin -c 'for file in {SHELL_FILES}; do zgrep -q deploy $file || exit; done'")

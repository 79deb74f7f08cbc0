"""A user's first host: systemd, cgroup v2 and ufw. No playground has the first two, or the sandbox of orchd's unit."""

import socket
import time
from pathlib import Path

import pytest

from orch_proto.version import VERSION
from support.cluster.playground_driver import wait_for
from support.guest.hosts import ARM64, GATEWAY, Host, booted
from support.guest.installed_site import LIMIT_S, WEB, assert_runs_without_root, build_box, wait_for_site
from support.guest.releases import release
from support.process_state import in_network_namespace

# .ci/run names the first test. As a `slow` test, it would run among the clusters, where it could download nothing.
pytestmark = pytest.mark.long

ENABLE_UFW = "ufw allow 22/tcp && ufw --force enable"


@pytest.mark.timeout(1800)
def test_x86_64(tmp_path: Path, busybox: str) -> None:
    """The package installs on Debian 12, serves a stack behind ufw, enforces limits, and survives a reboot."""
    with booted(1, tmp_path, with_pypi=False) as (host,):
        host.run("apt-get update -qq --error-on=any && apt-get install -qq -y --no-install-recommends ufw")
        host.run(ENABLE_UFW)
        assert "orch cluster init" in host.install()
        host.run("orch cluster init")
        follow_steps(host, Path(busybox))


@pytest.mark.timeout(7200)
def test_arm64(tmp_path: Path) -> None:
    """It does the same on Debian 13 for arm64, with Debian's own kernel."""
    directory = release(VERSION, ARM64)
    with booted(1, tmp_path, ARM64, with_pypi=False) as (host,):
        assert host.run("uname -m") == "aarch64\n"
        host.run(ENABLE_UFW)
        for name in ("install.sh", "SHA256SUMS", f"orch_{VERSION}_arm64.deb"):
            host.run(f"cat >{name}", stdin=(directory / name).read_bytes())
        # This cannot be done from a laptop, whose keepalive pings would be too frequent for the host's slow clock.
        host.run("sh install.sh . && orch cluster init")
        follow_steps(host, host.image / "busybox")


def follow_steps(host: Host, busybox: Path) -> None:
    try:
        assert host.run("stat --file-system --format %T /sys/fs/cgroup") == "cgroup2fs\n"
        build_box(host, busybox)
        for step in (deploy, assert_runs_without_root, connect_out, enforce_limits, check_health, reboot):
            print(time.strftime("%T"), step.__name__, flush=True)
            step(host)
    finally:
        (host.directory / "journal").write_text(host.run("journalctl", check=False))


def deploy(host: Host) -> None:
    """The deploy says how to open its ports. Then the route and the published port answer another host."""
    host.write("web.yml", WEB)
    assert "orch node firewall" in host.run("orch deploy --stack site web.yml 2>&1")
    assert "8080" not in host.run("ufw status")
    host.run("orch node firewall --apply")
    wait_for_site(host)


def connect_out(host: Host) -> None:
    """A task reaches another host, which sees the address of the task's host."""
    with in_network_namespace(host.namespace, lambda: socket.create_server((GATEWAY, 0))) as server:
        server.settimeout(LIMIT_S)
        host.run(f"orch exec site_web nc {GATEWAY} {server.getsockname()[1]} -e true")
        connection, (address, _) = server.accept()
        connection.close()
    assert address == host.address


def enforce_limits(host: Host) -> None:
    """The kernel kills a container that exceeds its memory limit, and no other. It also knows the other limits."""
    web_server = host.run("pgrep httpd")
    script = "cd /sys/fs/cgroup; cat cpu.max pids.max; exec dd if=/dev/zero of=/dev/null bs=64M count=1"
    output = host.run(f"orch run --rm --memory 32m --cpus 0.5 --pids-limit 20 box:1 sh -c '{script}'; echo $?")
    assert output.splitlines() == ["50000 100000", "20", "137"]
    assert "Memory cgroup out of memory" in host.run("dmesg")
    assert host.run("pgrep httpd") == web_server


def check_health(host: Host) -> None:
    """The network check works within the sandbox of orchd's unit, and finds nothing."""
    host.run("orch doctor network")
    limit_s = LIMIT_S * host.slowdown
    wait_for(lambda: "All is well" in host.run("orch status", check=False), "a healthy status", limit_s)
    journal = host.run("journalctl --unit 'orch*'")
    assert "Traceback" not in journal
    assert "Operation not permitted" not in journal


def reboot(host: Host) -> None:
    """The stack returns by itself, and ufw still lets its traffic pass."""
    host.reboot()
    assert "Status: active" in host.run("ufw status")
    wait_for_site(host)
    connect_out(host)

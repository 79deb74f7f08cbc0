"""Installs, removes and reinstalls orch on a host that has nothing but the wheel."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from support.cluster.playground_driver import wait_for
from support.guest.hosts import booted
from support.guest.installed_site import DOCKERFILE, LIMIT_S, assert_only_data_is_left
from support.paths import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

STACK = """\
services:
  web:
    image: box:1
    command: [sh, -c, "trap 'echo stopped >/data/last; exit' TERM; httpd -f -p 80 -h / & wait"]
    ports: ["8080:80"]
    volumes: ["data:/data", "memory:/memory"]
    x-orch: {routes: [site.test]}
volumes:
  data:
  memory: {driver_opts: {type: tmpfs, device: tmpfs}}
"""
SETTINGS = "/etc/systemd/system/orchd.service.d/override.conf"


def test_a_reinstallation_finds_the_data(tmp_path: Path, busybox: str) -> None:
    """Removal stops tasks gracefully and keeps the cluster, volumes and settings. It also works after a crash."""
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path], cwd=ROOT, check=True)
    (wheel,) = tmp_path.glob("*.whl")
    install = f"python3 {wheel.name}/orch_installer"
    with booted(1, tmp_path) as (host,):
        host.run(f"cat >{wheel.name}", stdin=wheel.read_bytes())
        host.run("command -v python3 || { apt-get update && apt-get install -y --no-install-recommends python3; }")
        host.run(f"mkdir {Path(SETTINGS).parent}")
        host.write(SETTINGS, "[Service]\nEnvironment=ORCHD_DENY=privileged\n")
        host.run(f"{install} && orch cluster init", timeout_s=1800)
        host.run("mkdir box && cat >box/busybox && chmod 755 box/busybox", stdin=Path(busybox).read_bytes())
        host.write("box/Dockerfile", DOCKERFILE)
        host.write("stack.yml", STACK)
        host.run("orch build -t box:1 box && orch deploy --stack site stack.yml")

        assert "rm -rf --one-file-system /var/lib/orch" in host.run("/opt/orch/uninstall.sh")
        assert_only_data_is_left(host)
        host.run(f"{install} --uninstall")

        host.run(f"{install} && grep privileged {SETTINGS}", timeout_s=1800)
        read = "orch exec site_web cat /data/last"
        wait_for(lambda: host.run(read, check=False) == "stopped\n", "the stack returns with its volume", LIMIT_S)

        host.run("until pgrep haproxy; do sleep 1; done", timeout_s=LIMIT_S)
        host.run("kill -KILL $(systemctl show -p MainPID --value orchd) && systemctl stop orchd")
        host.run("rm -r /opt/orch/venv && /opt/orch/uninstall.sh")
        assert_only_data_is_left(host)

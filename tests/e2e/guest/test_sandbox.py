"""What a node does for its tasks also works within the sandbox of orchd's unit, which a playground does not have."""

import subprocess
from pathlib import Path

import pytest

from support.cluster.playground_driver import wait_for
from support.guest.hosts import Host, booted
from support.guest.installed_site import LIMIT_S, start_site
from support.paths import TESTS

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

STACK = """\
services:
  web:
    image: box:1
    init: true
    command: [sh, -c, "echo token=$$TOKEN; exec httpd -f -p 80 -h /"]
    gpus: [{count: 1}]
    logging: {driver: journald}
    healthcheck: {interval: 1s, timeout: 20s, start_period: 5m}
    x-orch: {healthcheck: {http: 80/index.html}, secret_environment: {TOKEN: token}}
  report:
    image: box:1
    command: [echo, sent]
    deploy: {mode: replicated-job}
    x-orch: {schedule: {cron: "* * * * *", time_zone: Europe/Berlin}}
  outside:
    image: tunnel:1
    command: [tunnel, outside]
    networks: {default: {ipv4_address: 10.77.0.200}}
  vpn:
    image: tunnel:1
    command: [tunnel, vpn]
    cap_add: [NET_ADMIN]
    devices: [/dev/net/tun]
    healthcheck: {test: [CMD, test, -e, /up], interval: 1s, start_period: 5m}
  app: {image: "tunnel:1", command: [tunnel, send], network_mode: "service:vpn"}
networks:
  default: {ipam: {config: [{subnet: 10.77.0.0/24}]}}
secrets:
  token: {external: true}
"""
DATABASE = """\
services:
  db:
    image: box:1
    init: true
    command: [sh, -c, "while sleep 1; do date >>/data/log; done"]
    volumes: [data:/data]
volumes:
  data: {x-orch: {backup: {cron: "@yearly", max_pause: 2m}}}
"""


def test_tasks_get_everything_under_systemd(tmp_path: Path, busybox: str) -> None:
    """Checks, forwards, devices, the journal, secret variables, schedules and a pod's tunnel work under AppArmor."""
    program = tmp_path / "tunnel"
    subprocess.run(["cc", "-O1", "-static", "-o", program, TESTS / "support/cluster/tunnel.c"], check=True)
    with booted(1, tmp_path) as (host,):
        try:
            host.run("apt-get update -qq && apt-get install -qq -y --no-install-recommends apparmor")
            start_site(host, Path(busybox))
            check_apparmor(host)
            host.run("mkdir tunnel && cat >tunnel/tunnel && chmod 755 tunnel/tunnel", stdin=program.read_bytes())
            host.write("tunnel/Dockerfile", "FROM box:1\nCOPY tunnel /bin/tunnel\n")
            host.write("shop.yml", STACK)
            host.run("mkdir -p /etc/cdi")
            host.write("/etc/cdi/pretend.yaml", (TESTS / "support/devices/pretend.yaml").read_text())
            host.run("orch stack rm site && orch build -t tunnel:1 tunnel && printf s3 | orch secret create token -")
            host.run("orch deploy --grant shop.yml")
            check_services(host)
            check_pod(host)
            check_backups(host)
        finally:
            (tmp_path / "journal").write_text(host.run("journalctl", check=False))


def check_apparmor(host: Host) -> None:
    """The daemon can load its profile. A restart of AppArmor keeps it, and a new task loads it again if it is gone."""
    label = "cat /proc/self/attr/current"
    assert host.run(f"systemctl restart apparmor && orch exec site_web {label}") == "orch-default (enforce)\n"
    assert "orch-default" in host.run("aa-remove-unknown")
    assert host.run(f"orch run --rm box:1 {label}") == "orch-default (enforce)\n"


def check_services(host: Host) -> None:
    """The device rules of cgroup v2 admit the GPU, and the rest of the stack works as in a playground."""
    assert host.run("orch exec shop_web sh -c 'head -c1 /dev/nvidia[0-9] | wc -c'").strip() == "1"
    _wait_for_text(host, "journalctl ORCH_SERVICE=shop_web", "token=s3")
    host.run("systemd-run --unit forward orch port-forward shop_web 8000:80")
    _wait_for_text(host, "box/busybox wget -q -O - http://127.0.0.1:8000/", "hello")
    _wait_for_text(host, "orch job history shop_report", "succeeded")


def check_pod(host: Host) -> None:
    """No packet goes around the tunnel when its program is killed."""
    for _ in range(2):
        name = host.run("orch exec shop_app hostname").strip()
        _wait_for_text(host, "orch logs --raw shop_outside", f"alive {name}")
        sender = host.run("pgrep -xf 'tunnel send'").strip()
        host.run("pkill -KILL -xf 'tunnel vpn'")
        host.run(f"until pgrep -xf 'tunnel send' | grep -vqx {sender}; do sleep 1; done", timeout_s=LIMIT_S)
        _wait_for_text(host, "orch exec shop_app echo running", "running")
    assert "leak" not in host.run("orch logs --raw shop_outside")


def check_backups(host: Host) -> None:
    """The installer's restic and rsync save a volume whose task cgroup v2 freezes, and restore it with its owners."""
    assert host.run("systemctl show --value --property OOMPolicy orchd") == "continue\n"
    host.write("books.yml", DATABASE)
    host.run("orch stack rm shop && orch backup target set /srv/backups && orch deploy books.yml")
    host.run("orch exec books_db sh -c 'echo paid >/data/order && chown 70:71 /data/order && chmod 2754 /data/order'")
    assert "tasks frozen" in host.run("orch backup run")
    host.run("orch exec books_db rm /data/order && orch backup check && orch volume restore books_data")
    _wait_for_text(host, "orch exec books_db stat -c '%u:%g %a %s' /data/order", "70:71 2754 5")


def _wait_for_text(host: Host, command: str, text: str) -> None:
    wait_for(lambda: text in host.run(command, check=False), f"{command} prints {text}", LIMIT_S)

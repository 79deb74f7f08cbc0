"""A shop with visitors on a real cluster, and ways to break it. Each outage lasts for the block of its context."""

import http.client
import json
import os
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import pytest

from orch_network.limits import DNS_ADDRESS
from orch_proto import defaults
from support.cluster.playground_driver import Playground, task_processes
from support.cluster.resource_pressure import HOLDS_MEMORY, nearly_full, short_of_memory
from support.cluster.route_lab import Lab
from support.cluster.web_clients import Site

HOST = "shop.example.com"
PAGE = "/cgi-bin/page"
#: Files in the volume tell the shop how to misbehave, so that no release is involved.
_STACK = """\
services:
  web:
    image: test:1
    init: true
    command: [sh, -c, 'httpd -p 80 -h /www; until [ -e /data/crash ]; do sleep 1; done; exit 3']
    healthcheck: {test: "[ ! -e /data/sick ]", interval: 3s, retries: 2}
    configs: [{source: page, target: /www/cgi-bin/page, mode: 0555}]
    volumes: ["data:/data"]
    depends_on: [db]
    deploy: {placement: {constraints: [node.hostname == node-2]}, resources: {limits: {cpus: "1"}}}
    x-orch: {routes: [{host: shop.example.com, port: 80}]}
  db:
    image: test:1
    init: true
    command: [httpd, -f, -p, "80", -h, /etc]
    deploy: {placement: {constraints: [node.hostname == node-2]}}
volumes:
  data:
configs:
  page:
    content: |
      #!/bin/sh
      [ -e /data/work ] && awk 'BEGIN { while (n < 200000) n++ }'
      status=500
      [ ! -e /data/bug ] && timeout 2 wget -qO /dev/null http://db/hostname && status=200
      printf 'HTTP/1.0 %s Done\\r\\nContent-Length: 0\\r\\n\\r\\n' $$status
"""


@dataclass(frozen=True)
class Shop:
    """The stack runs on node-2, and its visitors enter at node-1, which is the manager."""

    lab: Lab

    @property
    def cluster(self) -> Playground:
        return self.lab.playground

    @property
    def data(self) -> Path:
        return Path(self.cluster.orch("volume", "inspect", "-f", "{{.Mountpoint}}", "shop_data").stdout.strip())

    def deploy(self) -> Site:
        self.cluster.deploy("shop", _STACK, limit_s=200)
        return self.lab.sites(HOST)[0]


def problems(cluster: Playground) -> str:
    """Returns a line for each problem, with its cause. Advice is left out, because it mentions many things."""
    found = json.loads(cluster.orch("status", "--format=json", ok=False).stdout)["problems"]
    return "\n".join(f"{each['name']} {each['summary']}: {each['cause']}" for each in found)


@contextmanager
def visitors(site: Site) -> Iterator[None]:
    """Requests the page once a second, whether or not the earlier requests have been answered."""
    over = threading.Event()

    def visit() -> None:
        with suppress(OSError, http.client.HTTPException):
            site.post(PAGE, b"")

    def arrive() -> None:
        while not over.wait(1):
            threads.submit(visit)

    with ThreadPoolExecutor(32) as threads:
        arrivals = threads.submit(arrive)
        try:
            yield
        finally:
            over.set()
            arrivals.result()


@contextmanager
def _marker(shop: Shop, name: str) -> Iterator[None]:
    (shop.data / name).touch()
    yield
    (shop.data / name).unlink()


@contextmanager
def _not_listening(shop: Shop) -> Iterator[None]:
    shop.cluster.orch("exec", "shop_web", "killall", "httpd")
    yield
    shop.cluster.orch("service", "update", "--force", "shop_web")


@contextmanager
def _memory_runs_out(shop: Shop) -> Iterator[None]:
    placement = "deploy: {placement: {constraints: [node.hostname == node-2]}}"
    shop.cluster.deploy("reports", f"services: {{cache: {{{HOLDS_MEMORY}, {placement}}}}}")
    with short_of_memory(shop.cluster.node_layout(2)):
        yield


@contextmanager
def _inodes_run_out(shop: Shop) -> Iterator[None]:
    if not shop.cluster.node_layout(2).disk_image.exists():
        pytest.skip("the node has no disk of its own")
    disk = os.statvfs(shop.data)
    sessions = shop.data / "sessions"
    sessions.mkdir()
    for number in range(disk.f_favail - disk.f_files * 3 // 100):
        os.mknod(f"{sessions}/{number}")
    yield
    shutil.rmtree(sessions)


@contextmanager
def _power_cut(shop: Shop) -> Iterator[None]:
    shop.cluster.power_off(2)
    yield
    shop.cluster.start(2)


@contextmanager
def _certificate_expires(shop: Shop) -> Iterator[None]:
    warning_s = 75
    lifetime_s = round(warning_s / defaults.USER_WARNING_SHARE)
    shop.cluster.user("dave", "--role", "admin", "--lifetime", f"{lifetime_s}s")
    time.sleep(lifetime_s - warning_s)
    yield
    shop.cluster.user("dave", "--role", "admin")


@contextmanager
def _backup_target_vanishes(shop: Shop) -> Iterator[None]:
    target = shop.cluster.folder / "target"
    target.mkdir()
    shop.cluster.orch("backup", "target", "set", str(target), limit_s=200)
    shop.cluster.orch("backup", "run", limit_s=200)
    moved = target.rename(target.with_name("unmounted"))
    shop.cluster.orch("backup", "run", ok=False)
    yield
    moved.rename(target)
    shop.cluster.orch("backup", "run", limit_s=200)


@contextmanager
def _dropping(shop: Shop, hook: str, match: str, *prefix: str) -> Iterator[None]:
    table = f"table inet outage {{ chain rules {{ type filter hook {hook} priority -400; {match} drop; }}; }}"
    shop.cluster.run_on(2, *prefix, "nft", table)
    yield
    shop.cluster.run_on(2, *prefix, "nft", "delete table inet outage")


def _dns_is_blocked(shop: Shop) -> AbstractContextManager[None]:
    (process,) = task_processes(shop.cluster.running("shop_web")).values()
    assert process is not None
    return _dropping(shop, "output", f"ip daddr {DNS_ADDRESS}", "nsenter", f"--net=/proc/{process.pid}/ns/net")


@contextmanager
def _proxy_hangs(shop: Shop) -> Iterator[None]:
    """Its replacements hang too. orch repairs a single hang within a minute."""
    over = threading.Event()

    def send(number: signal.Signals) -> None:
        for process in shop.lab.haproxies(1):
            with suppress(ProcessLookupError):
                os.kill(process.pid, number)

    def keep_stopped() -> None:
        while not over.wait(0.5):
            send(signal.SIGSTOP)
        send(signal.SIGCONT)

    with ThreadPoolExecutor(1) as thread:
        thread.submit(keep_stopped)
        try:
            yield
        finally:
            over.set()


@contextmanager
def _database_scaled_away(shop: Shop) -> Iterator[None]:
    shop.cluster.orch("service", "scale", "shop_db=0")
    yield
    shop.cluster.orch("service", "scale", "shop_db=1")


@contextmanager
def _cpu_limit_starves(shop: Shop) -> Iterator[None]:
    with _marker(shop, "work"):
        shop.cluster.orch("service", "update", "--detach", "--limit-cpu", "0.01", "shop_web")
        yield
        shop.cluster.orch("service", "update", "--detach", "--limit-cpu", "1", "shop_web")


class Outage(NamedTuple):
    cause: Callable[[Shop], AbstractContextManager[None]]
    #: A regular expression for a line of `problems`.
    named_as: str


OUTAGES = {
    "errors": Outage(lambda shop: _marker(shop, "bug"), r"shop_web .*shop.example.com.*(500|5xx)"),
    "not-listening": Outage(_not_listening, r"shop_web .*port 80"),
    "crashes": Outage(lambda shop: _marker(shop, "crash"), r"shop_web .*exit code 3"),
    "unhealthy": Outage(lambda shop: _marker(shop, "sick"), r"shop_web .*health"),
    "disk": Outage(lambda shop: nearly_full(shop.cluster.node_layout(2), shop.data), r"node-2 .*disk.*shop_data"),
    "inodes": Outage(_inodes_run_out, r"node-2 .*inodes.*shop_data"),
    "memory": Outage(_memory_runs_out, r"node-2 .*memory.*reports_cache"),
    "power-cut": Outage(_power_cut, r"node-2 has been down"),
    "certificate": Outage(_certificate_expires, r"dave .*certificate"),
    "backup-target": Outage(_backup_target_vanishes, r"backup.*target"),
    # These five were chosen without knowledge of the rules.
    "overlay": Outage(lambda shop: _dropping(shop, "input", "udp dport 4789"), r"shop_web .*network.*node-2"),
    "proxy": Outage(_proxy_hangs, r"node-1 .*HAProxy"),
    "dns": Outage(_dns_is_blocked, r"shop_web .*DNS"),
    "dependency": Outage(_database_scaled_away, r"shop_db.*scaled to 0"),
    "cpu": Outage(_cpu_limit_starves, r"shop_web .*CPU limit"),
}

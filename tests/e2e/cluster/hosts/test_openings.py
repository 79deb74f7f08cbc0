"""`orch node firewall` with real firewalls: what it opens, for whom, and for how long."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from orch_proto import defaults
from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image
from support.hosts import outside
from support.hosts.outside import OutsideHost, outside_host
from support.hosts.real_hosts import IPTABLES, Host, real_hosts

pytestmark = [pytest.mark.timeout(600)]

API_PORT = defaults.MANAGER_PORT
JOIN_PORT = API_PORT + defaults.JOIN_PORT_OFFSET
LIMIT_S = 60.0
STACK = """
services:
  web:
    image: test:1
    command: [httpd, -f]
    ports: ["8080:80"]
    stop_signal: KILL
"""
NFTABLES = """nft 'table inet own {
  chain entry { type filter hook input priority 0; policy drop; ct state established accept; iif lo accept; }
  chain transit { type filter hook forward priority 0; policy drop; }
}'"""
REJECT_ALL = """
iptables -F INPUT; iptables -F FORWARD
iptables -A INPUT -m state --state ESTABLISHED -j ACCEPT; iptables -A INPUT -i lo -j ACCEPT
iptables -A INPUT -j REJECT; iptables -A FORWARD -j REJECT
"""


@contextmanager
def servers(folder: Path, count: int, *programs: str) -> Iterator[tuple[Playground, list[Host], OutsideHost]]:
    playground = Playground(f"openings-{os.getpid()}", unique_subnet(5), folder, workers=count - 1)
    with real_hosts(playground, *programs) as hosts, outside_host(playground) as stranger:
        yield playground, hosts, stranger


def can_connect(client: Host, server: Host, port: int) -> bool:
    return client.shell(f"timeout 1 bash -c ': </dev/tcp/{server.node.address}/{port}'", ok=False).status == 0


def join(host: Host, manager: Host, role: str, options: str = "--yes") -> str:
    token = manager.shell(f"orch cluster token --quiet {role}").stdout.strip()
    result = host.shell(f"orch cluster join {options} --token {token} {manager.node.address}", ok=False)
    return result.stdout + result.stderr


@pytest.mark.slow
def test_the_cluster_ports_open_only_to_nodes(tmp_path: Path) -> None:
    """After consent, nodes reach the managers, even after a reboot without a leader. No other host does."""
    with servers(tmp_path, 3, "ufw") as (playground, (first, second, worker), stranger):
        first.shell("ufw allow 443/tcp comment mine")
        first.enable_ufw()
        second.enable_ufw()
        before = first.shell("ufw show added").stdout
        assert "orch node firewall --apply" in first.shell("orch cluster init").stderr
        assert first.shell("ufw show added").stdout == before

        first.shell("orch node firewall --apply")
        assert "Ran:" not in first.shell("orch node firewall --apply").stdout
        assert stranger.can_connect(str(first.node.address), JOIN_PORT)
        assert "joined the cluster" in join(second, first, "manager")
        assert "joined the cluster" in join(worker, first, "worker", "")
        wait_for(lambda: can_connect(worker, second, API_PORT), "the second manager to admit the worker")
        assert not any(stranger.can_connect(str(host.node.address), API_PORT) for host in (first, second))

        wait_for(lambda: [member.learner for member in playground.info().members] == [False, False], "two voters")
        playground.freeze(1, "manager")
        playground.power_off(2)
        playground.start(2)
        second.shell(NFTABLES.replace("inet own", "inet filter"))  # ufw has gone with the node's network namespace
        wait_for(lambda: can_connect(worker, second, API_PORT), "the rebooted manager to admit the worker")
        assert not stranger.can_connect(str(second.node.address), API_PORT)
        playground.thaw(1, "manager")
        playground.leader()

        first.shell(f"orch node rm --force {worker.node.hostname}")
        wait_for(lambda: not can_connect(worker, second, API_PORT), "the removed node to lose its access")

        first.shell("orch node firewall --remove")
        assert first.shell("ufw show added").stdout == before
        assert not can_connect(second, first, API_PORT)


def _ufw(host: Host) -> None:
    host.enable_ufw()


def _iptables(host: Host) -> None:
    host.shell(REJECT_ALL)


def _nftables(host: Host) -> None:
    host.shell(f"nft delete table inet own || true; {NFTABLES}")


@pytest.mark.parametrize(
    ("load", "listing"),
    [
        pytest.param(_ufw, "ufw show added", marks=pytest.mark.slow),
        pytest.param(_iptables, "iptables -S", marks=pytest.mark.long),
        pytest.param(_nftables, "nft list table inet own", marks=pytest.mark.long),
    ],
)
def test_a_published_port_is_open_only_for_its_stack(
    tmp_path: Path, busybox: str, load: Callable[[Host], None], listing: str
) -> None:
    """An opened port survives a reload. It closes when the stack goes, and opens again only for the same stack."""
    with servers(tmp_path, 1, "ufw", *IPTABLES) as (playground, (host,), stranger):

        def is_open() -> bool:
            return stranger.can_connect(str(host.node.address), 8080)

        load(host)
        host.shell("orch cluster init --yes")
        build_test_image(playground, Path(busybox))
        playground.deploy("shop", STACK)
        assert "8080/tcp, which shop_web publishes" in host.shell("orch node firewall").stdout
        assert not is_open()
        host.shell("orch node firewall --apply")
        assert is_open()
        load(host)
        wait_for(is_open, "the port to open after the reload")

        playground.orch("stack", "rm", "shop")
        playground.deploy("other", STACK)
        wait_for(lambda: "8080" not in host.shell(listing).stdout, "the rules of the port to go")
        assert not is_open()
        playground.orch("stack", "rm", "other")
        playground.deploy("shop", STACK)
        wait_for(is_open, "the port to open for its stack")

        host.shell("orch cluster leave --force")
        assert "orch: " not in host.shell(listing).stdout.replace("orch: accept", "")


@pytest.mark.long
def test_firewalld_lets_tasks_out_and_nodes_in(tmp_path: Path, busybox: str) -> None:
    """Tasks connect out without consent and after a reload, but do not reach the host's closed ports."""
    with servers(tmp_path, 2, "firewall-cmd") as (playground, (host, worker), stranger):
        host.start_firewalld()
        before = host.shell("firewall-cmd --list-all-zones; firewall-cmd --permanent --list-all-zones").stdout
        host.shell("orch cluster init")
        build_test_image(playground, Path(busybox))
        playground.deploy("shop", STACK)

        def task_connects(address: object, port: int) -> bool:
            command = ("exec", "shop_web", "nc", "-z", "-w", "2", str(address), str(port))
            return playground.orch(*command, ok=False).status == 0

        wait_for(lambda: task_connects(stranger.layout.address, outside.PORT), "a way out", LIMIT_S)
        host.shell("firewall-cmd --reload")
        wait_for(lambda: task_connects(stranger.layout.address, outside.PORT), "a way out again", LIMIT_S)
        assert not task_connects(host.node.address, API_PORT)

        assert "run there: orch node firewall --apply" in join(worker, host, "worker")
        assert "StrictForwardPorts" in host.shell("orch node firewall --apply").stdout
        assert "joined the cluster" in join(worker, host, "worker")
        assert not stranger.can_connect(str(host.node.address), API_PORT)

        host.shell("orch cluster leave --force")
        assert host.shell("firewall-cmd --list-all-zones; firewall-cmd --permanent --list-all-zones").stdout == before

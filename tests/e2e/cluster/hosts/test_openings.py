"""`orch node firewall` with real firewalls: what it opens, for whom, and for how long."""

import json
import os
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from orch_proto import defaults
from support.cluster.playground_driver import ORCH, Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image
from support.hosts import outside
from support.hosts.outside import OutsideHost, outside_host
from support.hosts.real_hosts import IPTABLES, Host, real_hosts

pytestmark = [pytest.mark.timeout(600)]

API_PORT = defaults.MANAGER_PORT
JOIN_PORT = API_PORT + defaults.JOIN_PORT_OFFSET
LIMIT_S = 60.0
UNINSTALL = Path(__file__).parents[4] / "deploy/package/prerm"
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


def fake_ssh(playground: Playground, host: Host) -> None:
    """Puts an `ssh` on PATH that logs in to one host, on which orch seems to be installed."""
    orch = playground.folder / "installed/orch"
    orch.parent.mkdir()
    orch.write_text(f'#!/bin/sh\nshift 2\nexec "{ORCH}" --host unix://{host.node.manager_socket} "$@"\n')
    orch.chmod(0o755)
    login = f"PATH={orch.parent}:$PATH exec sh"
    ssh = playground.folder / "bin/ssh"
    ssh.write_text(f"#!/bin/sh\nexec nsenter --net={host.node.namespace_path} sh -c '{login}'\n")
    ssh.chmod(0o755)


@pytest.mark.long
def test_node_add_asks_about_both_firewalls(tmp_path: Path) -> None:
    """The questions lead to a working node. After a change of its address, the node gets back in by joining again."""
    with servers(tmp_path, 2, "ufw") as (playground, (manager, worker), _):
        manager.enable_ufw()
        worker.enable_ufw()
        fake_ssh(playground, worker)
        manager.shell("orch cluster init")
        assert "orch node firewall --apply" in manager.shell("orch node add root@new", ok=False).stderr
        assert "orch: " not in manager.shell("ufw show added").stdout + worker.shell("ufw show added").stdout

        keyboard, terminal = os.openpty()
        with os.fdopen(keyboard, "r+b", buffering=0) as screen, os.fdopen(terminal, "r+b", buffering=0) as device:
            screen.write(b"y\ny\n")
            command = [str(ORCH), "--host", f"unix://{manager.node.manager_socket}", "node", "add", "root@new"]
            added = subprocess.run(command, stdin=device, stderr=device, stdout=subprocess.PIPE, text=True, check=False)
            questions = screen.read(65536).decode()
        print(added.stdout, questions)
        assert "node-2 is ready as a worker" in added.stdout
        assert questions.count("Open these ports?") == 2
        assert "warning" not in questions
        assert "80/tcp" not in manager.shell("ufw show added").stdout, "a new node needs only the cluster ports"
        assert "To open all" not in manager.shell("orch node firewall root@new").stdout

        node_id = worker.shell("orch node info | grep Node:").stdout.split()[1]
        address = f"{worker.node.address + 20}/{playground.layout.subnet.prefixlen}"
        worker.shell(f"ip -4 address flush dev eth0; ip address add {address} dev eth0")
        wait_for(lambda: "not connected" in worker.shell("orch node info").stdout, "the session to end", LIMIT_S)
        assert f"({node_id}) joined the cluster" in join(worker, manager, "worker")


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
    """An opened port survives a reload. It closes when its stack goes, and when the node leaves or is uninstalled."""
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
        assert "orch: " not in host.shell(listing).stdout

        assert "Ran:" in host.shell("orch node firewall --apply").stdout
        if listing.startswith("ufw"):  # as an administrator would copy it from a deploy's warning
            host.shell("ufw route allow out on orn-+ to any port 81 proto tcp comment 'orch: shop_web 81/tcp'")
        (function,) = re.findall(r"(?ms)^close_firewall\(\).*?^}", UNINSTALL.read_text())
        script = f"state={host.node.state_dir}; {function}; close_firewall; close_firewall"
        assert not host.shell(f"bash -euo pipefail -c {shlex.quote(script)}").stdout
        assert "orch: " not in host.shell(listing).stdout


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
            command = ("exec", "shop_web", "sh", "-c", f"nc -w 2 {address} {port} </dev/null")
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


@pytest.mark.long
@pytest.mark.parametrize(
    ("mode", "rules", "listing"),
    [
        ("off", "ufw default deny outgoing; ufw --force enable", "ufw show added"),
        ("off", f"{REJECT_ALL}{REJECT_ALL.replace('iptables', 'ip6tables')}", "iptables -S; ip6tables -S"),
        ("auto", REJECT_ALL.replace("iptables", "iptables-legacy"), "iptables-legacy -S"),
        ("auto", NFTABLES, "nft list table inet own"),
    ],
    ids=["ufw", "iptables", "legacy", "nftables"],
)
def test_the_commands_are_complete_where_the_mark_is_not_accepted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str, rules: str, listing: str
) -> None:
    """With --firewall=off, legacy iptables or another table, pasting the commands lets all traffic through."""
    monkeypatch.setenv("ORCHD_FIREWALL", mode)
    with servers(tmp_path, 2, "ufw", "iptables-legacy", *IPTABLES) as (_, (host, worker), _stranger):
        host.shell("orch cluster init")
        join(worker, host, "worker")
        host.shell(rules)
        if "legacy" in listing:
            wait_for(
                lambda: "replies to tasks" in host.shell(listing).stdout, "tasks to be let out without consent", 90
            )
        before = host.shell(listing).stdout
        host.shell("orch node firewall --apply; orch node firewall --remove")
        assert host.shell(listing).stdout == before

        shown = host.shell("orch node firewall").stdout.partition("To open all of these")[0]
        host.shell("\n".join(line for line in shown.splitlines() if line.startswith(("    sudo", "    #"))))
        assert "    sudo" not in host.shell("orch node firewall").stdout.partition("A client")[0]
        findings = json.loads(host.shell("orch doctor network --format json", ok=False).stdout)["findings"]
        assert not {each["subject"] for each in findings} & {"overlay", "egress", "proxy", "ports"}
        assert can_connect(worker, host, API_PORT)


@pytest.mark.long
def test_a_failure_shows_the_commands_and_a_denying_rule_stays(tmp_path: Path) -> None:
    """`ufw allow` would replace the administrator's `ufw deny`."""
    with servers(tmp_path, 1, "ufw") as (playground, (host,), _):
        host.shell("ufw deny 80/tcp; ufw --force enable")
        assert "your rule `ufw deny 80/tcp`" in host.shell("orch node firewall --apply").stdout
        assert "ufw deny 80/tcp" in host.shell("orch node firewall --remove; ufw show added").stdout
        (playground.folder / "bin/ufw").unlink()
        assert "ufw allow 443/tcp" in host.shell("orch node firewall", ok=False).stderr

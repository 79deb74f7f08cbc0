"""orch's traffic passes the host's own firewall, and nothing else does. The firewalls are rebuilt with nft."""

import os
import re
import subprocess
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from orch_network import protocol
from orch_network.host.firewall import RULE_COMMENT, dropping_chains, filters_incoming
from orch_network.kernel.nftables import Hook, Nftables
from orch_network.limits import FIREWALL_MARK
from orch_network.protocol import PublishedPort, Task, TaskAddress
from orch_playground import network as playground_network
from orch_playground import tools
from support.docker.clients import CACHE
from support.network.client import NetworkClient
from support.network.lab import Lab
from support.network.netlab import BACK, FRONT, arrives, call_echo, task, tool, until
from support.paths import ROOT
from support.process_state import in_network_namespace

pytestmark = pytest.mark.slow

DUAL = replace(FRONT, subnet6="fd00:1::/64", gateway6="fd00:1::1")
WEB = ("10.0.1.5", "fd00:1::5")
NODE, CLIENT = (Lab.NODE_ADDRESS, "2001:db8::1"), (Lab.CLIENT_ADDRESS, "2001:db8::2")


def chain(hook: str, policy: str, *rules: str) -> str:
    return f"chain {hook} {{ type filter hook {hook} priority 0; policy {policy}; {''.join(f'{r}; ' for r in rules)}}};"


DOCKER = "; ".join(f"table {family} filter {{ {chain('forward', 'drop')} }}" for family in ("ip", "ip6"))
NEIGHBOUR_DISCOVERY = "icmpv6 type 135-136 accept"
#: A firewall that drops everything, even the packets of established connections.
CLOSED = f"""table inet filter {{
    {chain("input", "drop", NEIGHBOUR_DISCOVERY)}
    {chain("forward", "drop")}
    {chain("output", "drop", NEIGHBOUR_DISCOVERY)}
}}"""


def nft(lab: Lab, commands: str) -> str:
    return tool(lab.node_path, "nft", commands)


def count_rules(lab: Lab) -> int:
    return nft(lab, "list ruleset").count(RULE_COMMENT)


def uninstall(lab: Lab) -> None:
    """Runs the function of the uninstaller that removes the rules, twice."""
    (function,) = re.findall(r"(?ms)^remove_accepting_rules\(\).*?^}", (ROOT / "deploy/package/prerm").read_text())
    tool(lab.node_path, "bash", "-euo", "pipefail", "-c", f"{function}; remove_accepting_rules; remove_accepting_rules")


@pytest.fixture
def iptables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Puts the real iptables on PATH, and lets nft find its extensions."""
    root = CACHE / "firewalls"
    extensions = next(root.glob("usr/lib/*/xtables"), None)
    if extensions is None:
        pytest.skip(f"{root} has no iptables: run tests/scripts/install-firewalls.sh")
    for name in ("iptables", "iptables-save", "iptables-restore"):
        (tmp_path / name).write_text(f'#!/bin/sh\nLD_LIBRARY_PATH={extensions.parent} exec {root}/sbin/{name} "$@"\n')
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("XTABLES_LIBDIR", str(extensions))
    monkeypatch.setattr(tools, "_PATH", os.environ["PATH"])


def start(lab: Lab, firewall: str) -> NetworkClient:
    """Starts a node behind a firewall. Its task `web` publishes port 8080, and the client serves port 80."""
    for path, address in ((lab.node_path, NODE[1]), (lab.client_path, CLIENT[1])):
        tool(
            path,
            "sh",
            "-ec",
            f"ip addr add {address}/64 dev out0 nodad; ip addr add fe80{address[8:]}/64 dev out0 nodad",
        )
    nft(lab, firewall)
    lab.start()
    net = lab.connect()
    net.firewall_set(enabled=True)
    net.network_set(DUAL)
    lab.serve(net.attach(Task("web", (TaskAddress(DUAL.id, *WEB),), DUAL.id)), "web", 80)
    net.ports_set(PublishedPort(kind, 8080, DUAL.id, "id-web", 80, endpoints=WEB) for kind in ("tcp", "udp"))
    lab.serve(lab.client_path, "client", 80)
    return net


def connects(path: str, address: str, port: int) -> bool:
    try:
        call_echo(path, address, port, timeout_s=0.2)
    except OSError:
        return False
    return True


def assert_connects(path: str, addresses: tuple[str, ...], port: int) -> None:
    for address in addresses:
        until(partial(connects, path, address, port))


def assert_blocked(path: str, addresses: tuple[str, ...], port: int) -> None:
    assert [address for address in addresses if connects(path, address, port)] == []


def test_published_ports_are_open_unless_the_host_filters_incoming_connections(lab: Lab) -> None:
    """Docker's forward policy closes nothing. ufw's input policy closes the port until one of its rules accepts it."""
    with start(lab, DOCKER) as net:
        assert_connects(lab.task_path("web"), CLIENT, 80)
        assert_connects(lab.client_path, NODE, 8080)
        nft(lab, f"table inet filter {{ {chain('input', 'drop', NEIGHBOUR_DISCOVERY)} }}")
        assert net.reconcile() == []
        assert_blocked(lab.client_path, NODE, 8080)
        nft(lab, "add rule ip filter forward tcp dport 8080 ct state new accept")
        assert_connects(lab.client_path, NODE[:1], 8080)
        assert_blocked(lab.client_path, NODE[1:], 8080)
        nft(lab, "delete table inet filter")
        assert_connects(lab.client_path, NODE, 8080)
        assert net.stats()["repairs"] == {}


def test_internal_and_outgoing_traffic_passes_a_firewall_that_drops_everything(lab: Lab) -> None:
    """The host's own servers and connections, and the containers of Docker, stay behind the firewall."""
    with start(lab, CLOSED) as net:
        net.network_set(BACK)
        other = net.attach(task("other", "10.0.2.5", BACK))
        proxied = PublishedPort("tcp", 81, DUAL.id, "id-web", 80, endpoints=WEB, proxy_protocol=1)
        net.port_patch(proxied)
    web = lab.task_path("web")
    assert_connects(web, CLIENT, 80)
    assert_connects(lab.node_path, (*NODE, "127.0.0.1", "::1"), 8080)
    assert_connects(lab.node_path, ("169.254.64.2",), 81)  # as the port proxy does
    assert_connects(web, NODE, 8080)
    assert_connects(other, NODE[:1], 8080)

    lab.serve(lab.node_path, "node", 22)
    assert_blocked(web, NODE, 22)
    assert_blocked(lab.client_path, NODE, 22)
    assert_blocked(lab.node_path, CLIENT, 80)
    assert_blocked(other, ("169.254.64.2",), 8080)
    tool(lab.node_path, "sh", "-ec", "ip link set out0 down; ip link set out0 name docker0 up")
    assert_blocked(web, CLIENT[:1], 80)
    nft(lab, "add rule inet filter forward oifname docker0 accept")
    assert_connects(web, CLIENT[:1], 80)


def test_nodes_reach_the_cluster_ports_only_when_admitted(lab: Lab) -> None:
    """The host always reaches theirs. The list of nodes survives a restart, and a new list replaces it."""
    lab.serve(lab.node_path, "node", 80)
    lab.serve(lab.node_path, "node", 22)
    ports = {"tcp_ports": [80], "udp_ports": [4789]}
    with start(lab, CLOSED) as net:
        net.call(protocol.OP_NODES_ADMIT, addresses=CLIENT, admit=False, **ports)
        assert_connects(lab.node_path, CLIENT, 80)
        assert_blocked(lab.client_path, NODE, 80)
        net.call(protocol.OP_NODES_ADMIT, addresses=CLIENT, admit=True, **ports)
    lab.kill()
    nft(lab, f"flush ruleset; {CLOSED}")
    lab.start()
    with lab.connect() as net:
        assert_connects(lab.client_path, NODE, 80)
        assert_blocked(lab.client_path, NODE, 22)
        until(lambda: arrives(lab.client_path, (NODE[0], 4789), lab.node_path))
        assert not arrives(lab.client_path, (NODE[0], 4789), lab.node_path, source="192.0.2.9")
        net.call(protocol.OP_NODES_ADMIT, addresses=CLIENT[1:], admit=True, **ports)
        assert_blocked(lab.client_path, NODE[:1], 80)


def test_other_bits_of_the_mark_are_kept_and_nobody_else_sets_this_one(lab: Lab) -> None:
    """A program that happens to use the same bit does not open the firewall."""
    before = f"chain before {{ type filter hook prerouting priority -200; meta mark set {FIREWALL_MARK | 5}; }};"
    after = chain("postrouting", "accept", "iifname orn-* meta mark & 0xff != 5 drop")
    start(lab, f"{CLOSED}; table ip vpn {{ {before} {after} }}").close()
    assert_connects(lab.task_path("web"), CLIENT[:1], 80)
    assert_blocked(lab.client_path, NODE[:1], 8080)
    assert not arrives(lab.client_path, (NODE[0], 7), lab.node_path)


def test_the_rule_returns_once_and_leaves_when_asked(lab: Lab) -> None:
    """It is restored without a request, keeps its place below a ban, and enters no table but `filter`."""
    with start(lab, f"table ip vpn {{ {chain('output', 'drop')} }}") as net:
        changes = net.call(protocol.OP_PING)["firewall_changes"]
        for reload in (CLOSED, "flush table inet filter"):
            nft(lab, reload)
            until(lambda: count_rules(lab) == 3)
        nft(lab, f"insert rule inet filter forward ip daddr {CLIENT[0]} drop")
        assert net.reconcile() == []
        assert net.call(protocol.OP_PING)["firewall_changes"] == changes + 3
        assert net.stats()["repairs"] == {}
        assert count_rules(lab) == 3
        assert_blocked(lab.task_path("web"), CLIENT[:1], 80)

        nft(lab, f"flush ruleset; {DOCKER}")
        assert_connects(lab.task_path("web"), CLIENT, 80)
        net.firewall_set(enabled=False)
    lab.kill()
    lab.start()
    with lab.connect() as net:
        assert count_rules(lab) == 0
        assert "meta mark" not in nft(lab, "list ruleset")
        net.firewall_set(enabled=True)
        assert count_rules(lab) == 2
        net.shutdown(remove=True)
    assert lab.netd is not None
    assert lab.netd.wait() == 0
    assert "orch" not in nft(lab, "list ruleset")


def test_the_firewall_is_untouched_until_the_agent_has_sent_its_setting(lab: Lab, net: NetworkClient) -> None:
    """Otherwise a node with --firewall=off would change it at every boot."""
    nft(lab, CLOSED)
    net.reconcile()
    assert "meta mark" not in nft(lab, "list ruleset")


def test_uninstalling_removes_the_rule_without_the_network_process(lab: Lab) -> None:
    """The script's function runs on the real rules, and leaves the administrator's."""
    start(lab, f"{CLOSED}; {DOCKER}").close()
    lab.kill()
    uninstall(lab)
    assert count_rules(lab) == 0
    assert nft(lab, "list table inet filter").count("icmpv6") == 2


@pytest.mark.usefixtures("iptables")
def test_iptables_can_save_and_restore_the_rule(lab: Lab) -> None:
    """The restored rule is neither repeated nor overlooked by the uninstaller. Unused chains stay empty for `-X`."""

    def own_rules() -> list[str]:
        return [line for line in tool(lab.node_path, "iptables", "-S").splitlines() if RULE_COMMENT in line]

    mark = f"{FIREWALL_MARK:#x}/{FIREWALL_MARK:#x}"
    expected = [f'-A FORWARD -m mark --mark {mark} -m comment --comment "{RULE_COMMENT}" -j ACCEPT']
    tool(lab.node_path, "sh", "-ec", "iptables -P INPUT ACCEPT; iptables -A FORWARD -j REJECT")
    with start(lab, "list tables") as net:
        assert own_rules() == expected
        assert_connects(lab.client_path, NODE[:1], 8080)
        tool(lab.node_path, "sh", "-ec", 'saved=$(iptables-save); echo "$saved" | iptables-restore')
        assert net.reconcile() == []
        assert own_rules() == expected
        tool(lab.node_path, "iptables", "-A", "INPUT", "-j", "REJECT")
        assert net.reconcile() == []
        assert_blocked(lab.client_path, NODE[:1], 8080)
    lab.kill()
    uninstall(lab)
    assert own_rules() == []


@pytest.mark.usefixtures("iptables")
def test_a_playground_connects_out_on_a_host_with_docker(lab: Lab) -> None:
    """The client stands in for the playground's nodes. The rules leave with the playground."""
    outside = Lab()
    try:
        lab.link_to(outside, "198.51.100.1", "198.51.100.2")
        tool(lab.client_path, "ip", "route", "add", "default", "via", lab.NODE_ADDRESS)
        tool(outside.node_path, "ip", "route", "replace", "default", "via", "198.51.100.1")
        tool(outside.node_path, "ip", "link", "delete", "out0")
        tool(lab.node_path, "sh", "-ec", "sysctl -qw net.ipv4.ip_forward=1; iptables -P FORWARD DROP")
        lab.serve(outside.node_path, "outside", 80)
        lab.serve(lab.client_path, "playground", 80)
        change = partial(playground_network._change_host_firewall, Mock(host_link="out0"))
        in_network_namespace(lab.node_path, change, "--insert")
        assert_connects(lab.client_path, ("198.51.100.2",), 80)
        assert_blocked(outside.node_path, CLIENT[:1], 80)
        in_network_namespace(lab.node_path, change, "--delete")
        assert tool(lab.node_path, "iptables", "-S", "FORWARD") == "-P FORWARD DROP\n"
    finally:
        outside.close()


def test_a_table_that_refuses_changes_is_no_error(lab: Lab) -> None:
    """The other tables still get the rule."""
    with subprocess.Popen(["nsenter", f"--net={lab.node_path}", "nft", "-i"], stdin=subprocess.PIPE) as owner:
        assert owner.stdin is not None
        owner.stdin.write(f"table inet filter {{ flags owner; {chain('input', 'drop')} }}\n".encode())
        owner.stdin.flush()
        until(lambda: "input" in nft(lab, "list ruleset"))
        with start(lab, DOCKER) as net:
            assert net.reconcile() == []
            assert count_rules(lab) == 2


@pytest.mark.parametrize(
    ("policy", "rules", "expected"),
    [
        ("drop", [], True),
        ("accept", ["tcp dport 22 accept", "counter reject", "tcp dport 80 accept"], True),
        ("accept", ["iifname eth0 ct state new drop"], True),
        ("accept", ["jump refuse"], True),
        ("accept", ["ip saddr 192.0.2.9 jump refuse"], False),
        ("accept", ["ct state invalid drop", "tcp dport 22 ip saddr { 192.0.2.8, 192.0.2.9 } reject"], False),
    ],
    ids=["policy", "reject", "link", "jump", "ban", "fail2ban"],
)
def test_a_default_of_refusing_is_told_from_a_list_of_bans(
    lab: Lab, policy: str, rules: list[str], *, expected: bool
) -> None:
    """Either kind of chain is a suspect for blocked incoming traffic, but not for forwarded traffic."""
    nft(lab, f"table inet host {{ chain refuse {{ drop; }}; {chain('input', policy, *rules)} }}")
    nftables = in_network_namespace(lab.node_path, Nftables)
    try:
        assert filters_incoming(nftables) is expected
        assert dropping_chains(nftables, Hook.INPUT) == ["chain input of table inet host"]
        assert dropping_chains(nftables, Hook.FORWARD) == []
    finally:
        nftables.close()

"""A firewall that drops all published ports is a problem, and one that an operator has opened for them is not."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING

import pytest

from orch_agent.network.firewall_monitor import FirewallMonitor
from orch_network.protocol import PublishedPort
from support.network.netlab import FIREWALL, tool
from support.process_state import in_network_namespace

if TYPE_CHECKING:
    from support.network.lab import Lab

PORT = PublishedPort("tcp", 8080, "net1", "web", 80)
CLOSED = """
flush ruleset
table inet other {
    chain own { }
    chain docker { accept; }
    chain f {
        type filter hook forward priority 0; policy drop;
        ct state established,related accept
        meta l4proto icmp accept
        iifname docker0 accept
        oifname docker0 jump docker
        counter jump own
    }
}
"""
OPENINGS = (
    "ip saddr 192.0.2.7 accept",
    'oifname "orn-*" tcp dport 9 accept',
    'oifname "o*" accept',
    "oifname != docker0 accept",
    "iifname eth0 goto docker",
    "ct status dnat accept",
    "ct state new,established accept",
    "ct state != established accept",
    "ct state vmap { new : accept }",
)


def problem_after(lab: Lab, monitor: FirewallMonitor, *command: str) -> str:
    tool(lab.node_path, *command)
    in_network_namespace(lab.node_path, monitor.check)
    return monitor.problem


def test_only_a_firewall_that_admits_nobody_is_a_problem(lab: Lab) -> None:
    """Nor is that one while the node publishes ports only to itself."""
    ports = [PORT]
    monitor = FirewallMonitor(lambda: ports)
    assert not problem_after(lab, monitor, "nft", "-f", FIREWALL)
    for rule in OPENINGS:
        assert "chain f of table inet other drops" in problem_after(lab, monitor, "nft", CLOSED)
        assert not problem_after(lab, monitor, "nft", f"add rule inet other own {rule}"), rule
    ports[:] = [PublishedPort("tcp", 8080, "net1", "web", 80, host_ip="127.0.0.1")]
    assert not problem_after(lab, monitor, "nft", CLOSED)


@pytest.mark.skipif(not shutil.which("iptables-nft"), reason="iptables-nft is missing (Debian: iptables)")
def test_rules_of_iptables_are_understood(lab: Lab) -> None:
    """Docker and ufw write theirs with it."""
    monitor = FirewallMonitor(lambda: [PORT])
    assert problem_after(lab, monitor, "iptables-nft", "-P", "FORWARD", "DROP")
    for rule, is_closed in (
        ("-m conntrack --ctstate RELATED,ESTABLISHED", True),
        ("-p icmp", True),
        ("-i docker0 ! -o docker0", True),
        ("-m conntrack --ctstate DNAT", False),
        ("-m conntrack ! --ctstate INVALID", False),
        ("-o orn-+", False),
    ):
        script = f"iptables-nft -F && iptables-nft -A FORWARD {rule} -j ACCEPT"
        assert bool(problem_after(lab, monitor, "sh", "-c", script)) == is_closed, rule

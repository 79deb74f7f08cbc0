"""The network check finds blocked traffic by sending packets, whatever it is that blocks them.

The tests run the check through `orch doctor network`, which answers at once. `orch status` shows the same findings.
"""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground

pytestmark = pytest.mark.slow

#: The servers print a line for each client. Nothing listens behind port 8081.
STACK = """
services:
  web:
    image: test:1
    command: [sh, -c, 'nc -ll -p 80 -e sh -c "echo client >/proc/1/fd/1"']
    ports: ["8080:80", "8081:81", "5353:53/udp"]
    stop_signal: KILL
    deploy: {placement: {constraints: [node.hostname == node-1]}}
    x-orch: {listen_timeout: 0, routes: [{host: web.test, port: 80}]}
"""
#: Only one of the two tasks listens. With a single port, a check would often reach that task by chance.
HALF_LISTENING = """
services:
  web:
    image: test:1
    command: [sh, -c, 'test $$SLOT = 1 && exec httpd -f -p 80; sleep 1000']
    environment: {SLOT: "{{.Task.Slot}}"}
    ports: ["8090:80", "8091:80", "8092:80", "8093:80"]
    stop_signal: KILL
    deploy: {replicas: 2, placement: {constraints: [node.hostname == node-1]}}
    x-orch: {listen_timeout: 0}
"""


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A manager that runs a service with a route and published ports, and a worker."""
    playground = Playground(f"blocked-{os.getpid()}", unique_subnet(1), tmp_path_factory.mktemp("blocked"), workers=1)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.deploy("shop", STACK)
        yield playground


def findings(pair: Playground) -> dict[str, dict[str, Any]]:
    """Returns the problems that the network check finds between the hosts, as {"SUBJECT on NODES": finding}."""
    report = json.loads(pair.orch("doctor", "network", "--format", "json", ok=False).stdout)
    problems = (
        each for each in report["findings"] if not each["note"] and each["subject"] not in ("resolver", "routes")
    )
    return {f"{each['subject']} on {' '.join(each['nodes'])}": each for each in problems}


@contextmanager
def rule(pair: Playground, chain: str, text: str) -> Iterator[None]:
    """Adds a rule to node 1 for the duration of the block, in a table of its own with the given base chain."""
    family = "netdev" if "ingress" in chain else "inet"
    pair.run_on(1, "nft", f"table {family} fault {{ chain guard {{ type {chain}; {text}; }}; }}")
    try:
        yield
    finally:
        pair.run_on(1, "nft", f"delete table {family} fault")


def test_a_healthy_cluster_has_no_findings_and_its_programs_see_no_probe(pair: Playground) -> None:
    """A port without a program behind it is not blamed on the firewall, and no probe completes its connection."""
    assert findings(pair) == {}
    pair.run_on(2, "bash", "-c", f"read -t 5 </dev/tcp/{pair.node.address}/8080 || true")
    wait_for(lambda: "client" in pair.output("shop_web"), "the server to print its real client")
    assert pair.output("shop_web").count("client") == 1


INPUT, FORWARD, OUTPUT = (f"filter hook {hook} priority 0" for hook in ("input", "forward", "output"))


@pytest.mark.parametrize(
    ("chain", "text", "subject", "named"),
    [
        (INPUT, "tcp dport 443 drop", "ports", "443/tcp"),
        (OUTPUT, "tcp sport 80 drop", "ports", "80/tcp"),
        (FORWARD, "oifname orn-* tcp dport 8080 reject with tcp reset", "ports", "8080/tcp (shop_web)"),
        (FORWARD, "udp dport 5353 reject with icmpx admin-prohibited", "ports", "5353/udp"),
        ("filter hook prerouting priority raw", "iifname orn-* tcp sport 8080 drop", "ports", "8080/tcp"),
        ("nat hook prerouting priority -150", "tcp dport 443 redirect to 9", "ports", "443/tcp"),
        ("filter hook ingress device eth0 priority 0", "tcp dport 8080 drop", "unreachable-ports", "8080/tcp"),
        (OUTPUT, "meta skuid != 0 ip daddr 169.254.0.0/16 reject with tcp reset", "proxy", "cannot serve routes"),
        (FORWARD, "oifname eth0 ct direction original drop", "egress", "other nodes"),
        (FORWARD, "iifname orn-* meta l4proto udp drop", "egress", "UDP"),
    ],
)
def test_a_block_is_named(pair: Playground, chain: str, text: str, subject: str, named: str) -> None:
    """Each way to block traffic gives one finding, which names the node and what does not work."""
    with rule(pair, chain, text):
        found = findings(pair)
    assert found.keys() == {f"{subject} on node-1"}
    assert named in json.dumps(found)


def test_a_rule_for_some_ports_is_not_a_closed_way_out(pair: Playground) -> None:
    """Tasks that may connect to only one of the ports that the check tries can still connect out."""
    with rule(pair, FORWARD, "oifname eth0 ct direction original tcp dport != 443 reject with tcp reset"):
        assert findings(pair) == {}


def test_a_blocked_overlay_names_the_chain(pair: Playground) -> None:
    """The finding names both ends of the path, the port, and the chain that may drop its packets."""
    with rule(pair, INPUT, "udp dport 4789 drop"):
        found = findings(pair)
    assert found.keys() == {"overlay on node-1 node-2"}
    assert "4789" in json.dumps(found)
    assert "chain guard of table inet fault on node-1" in json.dumps(found)


def test_a_port_that_only_some_tasks_answer_is_not_blamed_on_a_firewall(pair: Playground) -> None:
    """Each connection to a published port goes to a random task, which may be the one that does not answer."""
    pair.deploy("half", HALF_LISTENING)
    try:
        assert findings(pair) == {}
    finally:
        pair.orch("stack", "rm", "half")


def test_policy_routing_does_not_divert_the_probes(pair: Playground) -> None:
    """A host that routes by source address, as clouds do for a second interface, raises no false alarm."""
    routing = f"rule add from {pair.node.address} lookup 7 priority 7"
    pair.run_on(1, "ip", "route", "add", "default", "dev", "eth0", "table", "7")
    pair.run_on(1, "ip", *routing.split())
    try:
        assert findings(pair) == {}
    finally:
        pair.run_on(1, "ip", "rule", "del", "priority", "7")


def test_a_routing_rule_that_cuts_off_tasks_is_named(pair: Playground) -> None:
    """A VPN's kill switch may leave the host and the local network alone, and refuse only what tasks send further."""
    rules = ("iif lo lookup main", "lookup main suppress_prefixlength 0", "prohibit")
    try:
        for priority, text in enumerate(rules, 7):
            pair.run_on(1, "ip", "rule", "add", "priority", str(priority), *text.split())
        found = findings(pair)
    finally:
        pair.run_on(1, "sh", "-c", "for priority in 9 8 7; do ip rule del priority $priority; done")
    assert found.keys() == {"egress on node-1"}
    assert "ip rule" in json.dumps(found)


def test_a_path_that_drops_large_packets_is_not_blamed_on_the_network_card(pair: Playground) -> None:
    """Networks adapt to a switch whose MTU is below that of the interfaces, so their streams do not hang."""
    # Without this limit, the rule would see many segments as one packet.
    pair.run_on(2, "ip", "link", "set", "eth0", "gso_max_segs", "1")
    try:
        with rule(pair, "filter hook ingress device eth0 priority 0", "meta length > 1400 drop"):
            assert findings(pair) == {}
    finally:
        pair.run_on(2, "ip", "link", "set", "eth0", "gso_max_segs", "65535")


def test_a_host_that_denies_outgoing_connections_does_not_blame_its_peers(pair: Playground) -> None:
    """The probes of other nodes' ports pass the host's own firewall, as after `ufw default deny outgoing`."""
    chain = f"type {OUTPUT}; policy drop; ct state established accept; oif lo accept"
    pair.run_on(2, "nft", f"table ip filter {{ chain OUTPUT {{ {chain}; }}; }}")
    try:
        wait_for(lambda: "mark" in pair.run_on(2, "nft", "list table ip filter").stdout, "orch's rule")
        assert findings(pair) == {}
    finally:
        pair.run_on(2, "nft", "delete table ip filter")


def test_a_firewall_that_admits_the_nodes_is_not_blamed_for_one_in_front_of_it(pair: Playground) -> None:
    """Once orch has opened the host's firewall, the advice for a blocked overlay is about the provider's firewall."""
    chain = f"type {INPUT}; policy drop; ct state established accept; iif lo accept; meta l4proto tcp accept"
    pair.run_on(1, "nft", f"table ip filter {{ chain INPUT {{ {chain}; }}; }}")
    try:
        pair.orch("node", "firewall", "--allow-nodes")
        wait_for(lambda: not findings(pair), "the host's firewall to admit the other node")
        with rule(pair, "filter hook ingress device eth0 priority 0", "udp dport 4789 drop"):
            found = json.dumps(findings(pair))
    finally:
        pair.run_on(1, "nft", "delete table ip filter")
    assert "provider's firewall" in found
    assert "--apply" not in found

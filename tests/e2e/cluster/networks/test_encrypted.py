"""Encrypted overlay networks. `tests/e2e/guest` runs this module on a kernel with WireGuard."""

import json
import os
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from orch_network.host.features import can_encrypt
from support.cluster.chosen_addresses import join, replace_address
from support.cluster.playground_driver import Playground, on_node, unique_subnet, wait_for
from support.cluster.route_lab import route_lab, service
from support.cluster.shared_playgrounds import build_test_image, running_playground

WORD = "nobody-reads-this"
STACK = f"""
services:
  vault:
    image: test:1
    command: ["sh", "-c", "echo {WORD} > /word; exec httpd -f -p 80 -h /"]
    stop_signal: KILL
    ports: ["8090:80"]
    networks: [safe]
    deploy: {{placement: {{constraints: [node.hostname == node-2]}}}}
networks:
  safe: {{driver_opts: {{encrypted: ""}}}}
"""


@pytest.fixture
def pair(tmp_path: Path, busybox: str) -> Iterator[Playground]:
    """A manager and a worker."""
    if not can_encrypt():
        pytest.skip("this kernel has no WireGuard (tests/e2e/guest runs this with one that has)")
    playground = Playground(f"safe-{os.getpid()}", unique_subnet(1), tmp_path, workers=1)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        yield playground


def listen(playground: Playground, node: int) -> socket.socket:
    """Captures all packets on a node's interface."""
    capture = on_node(
        playground.node_layout(node), lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
    )
    capture.bind(("eth0", 3))
    capture.settimeout(0)
    return capture


def packets(capture: socket.socket) -> list[bytes]:
    """Returns the packets that have been captured so far."""
    captured = []
    while not captured or captured[-1]:
        try:
            captured.append(capture.recv(65_535))
        except BlockingIOError:
            captured.append(b"")
    return captured


def check_encrypted(capture: socket.socket) -> None:
    """Checks that the captured traffic between tasks went through WireGuard, and that none of it shows `WORD`."""
    captured = packets(capture)
    ports = {int.from_bytes(item[36:38], "big") for item in captured if item[12:14] == b"\x08\x00" and item[23] == 17}
    assert 4790 in ports
    assert 4789 not in ports
    assert not any(WORD.encode() in item for item in captured)


def test_nodes_learn_each_others_keys_and_encrypt(pair: Playground) -> None:
    """Traffic forwarded to a task on another node is encrypted, before and after a restart."""
    pair.deploy("safe", STACK)
    with listen(pair, 2) as capture:
        assert pair.get(8090, "/word").strip() == WORD
        check_encrypted(capture)
    pair.power_off(2)
    pair.start(2)
    pair.wait_running("safe_vault", 1)
    wait_for(lambda: pair.get(8090, "/word").strip() == WORD, "a response under the new key")


def doctor_subjects(playground: Playground) -> set[str]:
    """Returns the subjects of the problems that `orch doctor network` finds, except the unreachable name servers."""
    report = json.loads(playground.orch("doctor", "network", "--format", "json", ok=False).stdout)
    return {each["subject"] for each in report["findings"] if not each["note"]} - {"resolver"}


@pytest.mark.long
@pytest.mark.timeout(400)
def test_the_network_check_probes_the_encrypted_overlay(pair: Playground) -> None:
    """A healthy encrypted overlay raises no alarm. Status and doctor name a closed WireGuard port until it is open."""

    def status() -> str:
        return pair.orch("status", ok=False).stdout

    pair.deploy("safe", STACK)
    assert doctor_subjects(pair) == set()
    # A join waits for the leader's check, which then runs just after the node has published its key.
    pair.run_on(2, "orch", "cluster", "leave")
    pair.orch("node", "rm", "--force", "node-2")
    token = pair.orch("cluster", "token", "--quiet", "worker").stdout.strip()
    assert "warning" not in pair.run_on(2, "orch", "cluster", "join", "--token", token, str(pair.node.address)).stderr
    assert pair.get(8090, "/word", 60).strip() == WORD
    assert "network.problems_changed" not in pair.node.log_file.read_text()

    pair.run_on(2, "nft", "table ip fault { chain in { type filter hook input priority 0; udp dport 4790 drop; }; }")
    wait_for(lambda: "open 4790/udp" in status().lower(), "the closed port in the status", 120, pause_s=2)
    assert "network.problems_changed" in pair.node.log_file.read_text()
    assert doctor_subjects(pair) == {"encryption"}

    pair.run_on(2, "nft", "delete table ip fault")
    wait_for(lambda: status() == "All is well.\n", "the end of the problem", 120, pause_s=2)
    assert doctor_subjects(pair) == set()


@pytest.mark.long
@pytest.mark.timeout(300)
def test_the_network_check_leaves_large_packets_alone(pair: Playground) -> None:
    """On a path that silently drops large packets, a check must not make WireGuard pad packets beyond its MTU."""
    # Without this limit, the rule would see many segments as one packet.
    pair.run_on(2, "ip", "link", "set", "eth0", "gso_max_segs", "1")
    chain = "type filter hook prerouting priority raw; iifname eth0 meta l4proto != tcp meta length > 1400 drop"
    pair.run_on(1, "nft", f"table ip narrow {{ chain guard {{ {chain}; }}; }}")
    pair.deploy("safe", STACK)
    large = pair.orch("exec", "safe_vault", "sh", "-c", "seq 20000 | tee /large").stdout
    assert pair.get(8090, "/large", 120) == large
    assert doctor_subjects(pair) == set()
    assert pair.get(8090, "/large", 0) == large


@pytest.mark.long
@pytest.mark.timeout(300)
def test_routes_work_on_an_encrypted_network(pair: Playground) -> None:
    """A request stays encrypted between the proxy and a task on another node."""
    web = service("safe.example.com") | {"deploy": {"placement": {"constraints": ["node.hostname == node-2"]}}}
    with route_lab(pair) as lab:
        lab.deploy("safe", web=web, networks={"default": {"driver_opts": {"encrypted": ""}}})
        site = lab.sites("safe.example.com")[0]
        with listen(pair, 2) as capture:
            assert site.post(f"/{WORD}").body.startswith(f"POST /{WORD} ")
            check_encrypted(capture)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_server_with_a_public_address_encrypts_before_a_second_one_joins(tmp_path: Path, busybox: str) -> None:
    """With default settings, neither the first stack's network nor the ingress network shows its traffic later."""
    if not can_encrypt():
        pytest.skip("this kernel has no WireGuard (tests/e2e/guest runs this with one that has)")
    # The addresses count as public, but have been out of use since RFC 7526.
    first, second = "192.88.99.1", "192.88.99.2"
    serve = f"echo {WORD} > /word; exec httpd -f -p 80 -h /"
    web = {"image": "test:1", "command": ["sh", "-c", serve], "stop_signal": "KILL", "ports": ["8090:80"]}
    hosts = Playground(f"public-{os.getpid()}", unique_subnet(1), tmp_path, workers=1, datastore="embedded")
    with running_playground(hosts, "--no-cluster"):
        replace_address(hosts, 1, f"{first}/24")
        replace_address(hosts, 2, f"{second}/24")
        hosts.run_on(1, "orch", "cluster", "init", "--advertise-addr", first)
        build_test_image(hosts, Path(busybox))
        assert "shop_default (encrypted, because" in hosts.deploy("shop", json.dumps({"services": {"web": web}})).stdout
        hosts.orch("service", "create", "--name", "bare", "--publish", "8091:80", "test:1", "sh", "-c", serve)
        join(hosts, 2, second, first)
        with listen(hosts, 2) as capture:
            urls = [f"http://{second}:{port}/word" for port in (8090, 8091)]
            fetch = partial(hosts.run_on, 2, busybox, "wget", "-Y", "off", "-qO-", *urls, ok=False)
            wait_for(lambda: fetch().stdout.split() == [WORD, WORD], "answers through the second node", 60)
            captured = packets(capture)
        assert any(packet[23:24] == b"\x11" and packet[36:38] == (4790).to_bytes(2) for packet in captured)
        assert not any(WORD.encode() in packet for packet in captured)
        assert doctor_subjects(hosts) == set()
        assert "network.problems_changed" not in hosts.node.log_file.read_text()

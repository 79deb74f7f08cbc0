"""Encrypted overlay networks. `tests/guest` runs this module on a kernel with WireGuard."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.playground_driver import Playground, on_node, unique_subnet, wait_for
from cluster.shared_playgrounds import build_test_image
from orch_network.host.features import can_encrypt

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
        pytest.skip("this kernel has no WireGuard (tests/guest runs this with one that has)")
    made = Playground(f"safe-{os.getpid()}", unique_subnet(1), tmp_path, workers=1)
    made.up()
    try:
        build_test_image(made, Path(busybox))
        yield made
    finally:
        made.down()


def listen(playground: Playground, node: int) -> socket.socket:
    """Captures all packets on a node's interface."""
    ear = on_node(
        playground.node_layout(node), lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
    )
    ear.bind(("eth0", 3))
    ear.settimeout(0)
    return ear


def test_nodes_learn_each_others_keys_and_encrypt(pair: Playground) -> None:
    """Traffic forwarded to a task on another node is encrypted, before and after a restart."""
    pair.deploy("safe", STACK)
    with listen(pair, 2) as ear:
        assert pair.get(8090, "/word").strip() == WORD
        heard = []
        while not heard or heard[-1]:
            try:
                heard.append(ear.recv(65_535))
            except BlockingIOError:
                heard.append(b"")
    ports = {int.from_bytes(each[36:38], "big") for each in heard if each[12:14] == b"\x08\x00" and each[23] == 17}
    assert 4790 in ports
    assert 4789 not in ports
    assert not any(WORD.encode() in each for each in heard)
    pair.power_off(2)
    pair.start(2)
    pair.wait_running("safe_vault", 1)
    wait_for(lambda: pair.get(8090, "/word").strip() == WORD, "an answer under the new key")

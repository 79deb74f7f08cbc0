"""Published ports, as seen from outside the cluster."""

import os
import re
import socket
from collections.abc import Iterator

import pytest

from orch_model.templates.placeholders import container_id
from support.cluster.playground_driver import Playground, on_node
from support.cluster.talk import first_answer, talk, tasks_by_node

pytestmark = pytest.mark.slow

STACK = """
services:
  told:
    image: talker:1
    ports: ["8093:8"]
    stop_signal: KILL
    x-orch: {proxy_protocol: v2, stop_delay: 0s}
  near:
    image: talker:1
    ports:
      - {target: 7, published: 8094, mode: host}
      - {target: 7, published: 8095, protocol: udp, mode: host}
    stop_signal: KILL
    x-orch: {stop_delay: 0s}
  any:
    image: talker:1
    ports: ["7", "8096-8097:7-8", {target: 7, published: 8098, host_ip: eth0}, "127.0.0.1:8099:7"]
    stop_signal: KILL
    x-orch: {stop_delay: 0s}
"""


@pytest.fixture(scope="module")
def published(trio: Playground, talker: str) -> Iterator[tuple[Playground, str]]:
    """A playground with the stack deployed, and the output of the deploy."""
    assert talker in STACK
    yield trio, trio.deploy("open", STACK).stdout
    trio.orch("stack", "rm", "open")


def ask(playground: Playground, node: int, port: int, kind: int = socket.SOCK_STREAM) -> tuple[str, str]:
    """Connects to a node's port and returns the server's name and the client address that it saw."""
    return talk(str(playground.node_layout(node).address), port, kind)


def test_proxy_protocol_preserves_the_client_address(published: tuple[Playground, str]) -> None:
    """The PROXY protocol preserves the client address even if another node accepted the connection."""
    playground, output = published
    ((task, _),) = tasks_by_node(playground, "open_told", 1).values()
    for node in playground.nodes:
        seen = first_answer(str(node.address), 8093)
        assert seen == (container_id(task)[:12], str(playground.layout.gateway))
    assert "told: *:8093->8/tcp on every node; tasks receive the client's address (PROXY protocol v2)" in output


def test_host_mode_publishes_only_on_the_tasks_node(published: tuple[Playground, str]) -> None:
    """A host-mode port serves TCP and UDP only on the task's node, keeps the client address and shows in `orch ps`."""
    playground, output = published
    ((here, (task, _)),) = tasks_by_node(playground, "open_near", 1).items()
    for node in playground.nodes:
        if node.number == here:
            assert ask(playground, here, 8094) == (container_id(task)[:12], str(playground.layout.gateway))
            assert ask(playground, here, 8095, socket.SOCK_DGRAM) == (
                container_id(task)[:12],
                str(playground.layout.gateway),
            )
        else:
            with pytest.raises(ConnectionRefusedError):
                ask(playground, node.number, 8094)
    assert "near: *:8094->7/tcp, *:8095->7/udp on nodes with a task; tasks see the client's address" in output
    assert "*:8094->7/tcp" in playground.orch("ps", "--no-trunc").stdout


def test_ports_are_chosen_and_bound(published: tuple[Playground, str]) -> None:
    """The deploy reports automatically assigned ports. Ranges, interfaces and addresses are honoured."""
    playground, output = published
    chosen = re.search(r"any: .*\*:(30\d\d\d)->7/tcp", output)
    assert chosen is not None, output
    for port in (int(chosen[1]), 8096, 8098):
        for node in playground.nodes:
            assert ask(playground, node.number, port)
    with pytest.raises(ConnectionRefusedError):
        ask(playground, 1, 8099)

    def on_itself(port: int) -> None:
        on_node(playground.node, lambda: socket.create_connection(("127.0.0.1", port), 5)).close()

    on_itself(8099)
    with pytest.raises(ConnectionRefusedError):
        on_itself(8098)


def test_a_port_that_is_taken_is_refused(published: tuple[Playground, str]) -> None:
    """A conflict with another service or a host process names the owner and changes nothing."""
    playground, _ = published
    text = "services: {web: {image: 'test:1', command: [sleep, '9'], ports: ['%s:80']}}"
    for port, owner in ((8094, "open_near"), (8096, "open_any")):
        refused = playground.deploy("more", text % port, ok=False)
        assert refused.status == 1
        assert f"port {port}/tcp is published by service {owner}" in refused.stderr
    with on_node(playground.node_layout(1), lambda: socket.create_server(("", 8100))):
        refused = playground.deploy("more", text % 8100, ok=False)
    assert refused.status == 1
    program = rf"port 8100/tcp is taken by .+ \(pid {os.getpid()}\) on node {playground.node_layout(1).hostname}"
    assert re.search(program, refused.stderr), refused.stderr
    assert "more" not in playground.orch("stack", "ls").stdout

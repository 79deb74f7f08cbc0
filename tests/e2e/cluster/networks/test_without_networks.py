"""Services without networks, and published ports on internal networks."""

import socket
from collections.abc import Iterator

import pytest

from orch_model.templates.placeholders import container_id
from support.cluster.playground_driver import Playground, wait_for
from support.cluster.talk import first_answer, talk, tasks_by_node

pytestmark = pytest.mark.long

QUICK = ("--stop-signal", "KILL", "--update-monitor", "1s")
INTERNAL = """
services:
  web: {image: "talker:1", networks: [back], ports: ["8112:7", "8112:7/udp"], stop_signal: KILL}
networks: {back: {internal: true}}
"""


@pytest.fixture
def outside(trio: Playground) -> Iterator[socket.socket]:
    """A listening socket outside the cluster."""
    with socket.create_server((str(trio.layout.gateway), 0)) as server:
        yield server


def assert_published(playground: Playground, port: int) -> None:
    for node in playground.nodes:
        assert first_answer(str(node.address), port)[0] == talk(str(node.address), port, socket.SOCK_DGRAM)[0]


def connects(playground: Playground, service: str, address: str, port: int) -> bool:
    return playground.orch("exec", service, "nc", "-w", "2", address, str(port), "-e", "true", ok=False).status == 0


def test_a_service_without_networks_is_published_and_isolated(
    trio: Playground, talker: str, outside: socket.socket
) -> None:
    """It answers on every node and reaches the outside, but other such tasks reach only its published ports."""
    trio.orch("service", "create", "--name", "lone", *QUICK, "-p", "8110:7", "-p", "8110:7/udp", talker)
    trio.orch("service", "create", "--name", "nosy", *QUICK, "--mode", "global", talker)
    try:
        assert_published(trio, 8110)
        assert connects(trio, "lone", *outside.getsockname())
        (lone,) = trio.running("lone")
        for task, path in tasks_by_node(trio, "nosy", 3).values():
            with pytest.raises(OSError, match="No route to host"):
                talk(lone.networks[0].addresses[0].partition("/")[0], 7, path=path)
            assert talk(str(trio.node.address), 8110, path=path)[0] == container_id(lone)[:12]
            assert not connects(trio, "lone", task.networks[0].addresses[0].partition("/")[0], 7)
        assert not connects(trio, "nosy", "lone", 7)
        assert "ingress" not in trio.orch("network", "prune").stdout
        trio.orch("service", "update", "--publish-add", "8111:7", "nosy")
        assert first_answer(str(trio.node.address), 8111)
    finally:
        trio.orch("service", "rm", "lone", "nosy")
    wait_for(lambda: "ingress" not in trio.orch("network", "ls").stdout or None, "the removal of the network")


def test_a_port_on_an_internal_network_answers(trio: Playground, talker: str, outside: socket.socket) -> None:
    """The port answers on every node, and the task still cannot connect to the outside."""
    assert talker in INTERNAL
    trio.deploy("closed", INTERNAL)
    try:
        assert_published(trio, 8112)
        assert not connects(trio, "closed_web", *outside.getsockname())
        assert not connects(trio, "closed_web", str(trio.node.address), 8112)
    finally:
        trio.orch("stack", "rm", "closed")

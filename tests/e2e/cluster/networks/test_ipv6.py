"""Dual-stack networks on three nodes work the same over IPv6 as over IPv4."""

import socket
import threading
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from orch_model.templates.placeholders import container_id
from orch_proto.objects_pb2 import Task
from support.cluster.playground_driver import Playground
from support.cluster.talk import first_answer, talk, tasks_by_node
from support.network.netlab import addresses, resolve, tool
from support.process_state import in_network_namespace

pytestmark = pytest.mark.long  # tests/integration/network/test_ipv6.py runs by default

AAAA = 28
STACK = """
services:
  web:
    image: talker:1
    ports: ["%s:7"]
    stop_signal: KILL
    x-orch: {stop_delay: 0s}
    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}
networks: {default: {enable_ipv6: true}}
"""


@dataclass
class DualStack:
    """A playground with IPv6 node addresses and two stacks that use the same service names."""

    playground: Playground

    def address(self, node: int) -> str:
        return f"fd99::{node}"


@pytest.fixture(scope="module")
def dual(trio: Playground, talker: str) -> Iterator[DualStack]:
    assert talker in STACK
    stacks = DualStack(trio)
    for node in trio.nodes:
        tool(str(node.namespace_path), "ip", "addr", "add", f"{stacks.address(node.number)}/64", "dev", "eth0", "nodad")
    trio.deploy("one", STACK % 8111)
    trio.deploy("two", STACK % 8112)
    yield stacks
    for stack in ("one", "two"):
        trio.orch("stack", "rm", stack)
    for node in trio.nodes:
        tool(str(node.namespace_path), "ip", "addr", "del", f"{stacks.address(node.number)}/64", "dev", "eth0")


def ipv6(task: Task) -> str:
    return task.networks[0].addresses[1].partition("/")[0]


def test_service_discovery_over_ipv6(dual: DualStack) -> None:
    """A service's AAAA record is a virtual IP that reaches all its tasks. Names are scoped to the stack."""
    first, two = (tasks_by_node(dual.playground, f"{stack}_web", 2) for stack in ("one", "two"))
    for here, others in ((first, two), (two, first)):
        own = sorted(ipv6(task) for task, _ in here.values())
        for task, path in here.values():
            assert addresses(resolve(str(path), "tasks.web", AAAA)) == own
            (vip,) = addresses(resolve(str(path), "web", AAAA))
            responses = [talk(vip, 7, path=path) for _ in range(24)]
            assert {server for server, _ in responses} == {container_id(other)[:12] for other, _ in here.values()}
            seen_elsewhere = {seen for server, seen in responses if server != container_id(task)[:12]}
            assert seen_elsewhere == {ipv6(task)}, "the virtual IP must preserve the client address"
            assert set(own).isdisjoint(ipv6(other) for other, _ in others.values())


def test_every_node_answers_at_its_ipv6_address(dual: DualStack) -> None:
    """Even nodes without a task serve the port. A local task sees the client's address."""
    here = tasks_by_node(dual.playground, "one_web", 2)
    client = next(node for node in dual.playground.nodes if node.number in here)
    for node in dual.playground.nodes:
        if node.number == client.number:
            continue
        address = dual.address(node.number)
        server, seen = first_answer(address, 8111, path=client.namespace_path)
        assert server in {container_id(task)[:12] for task, _ in here.values()}
        if node.number in here:
            assert seen == dual.address(client.number)


def test_outbound_traffic_uses_the_node_address(dual: DualStack) -> None:
    """Outbound IPv6 traffic has the node's source address."""
    (number, (_, path)), *_ = tasks_by_node(dual.playground, "one_web", 2).items()
    other = next(node for node in dual.playground.nodes if node.number != number)
    seen: list[str] = []
    server = in_network_namespace(other.namespace_path, socket.create_server, ("::", 8113), family=socket.AF_INET6)

    def accept() -> None:
        connection, (address, *_) = server.accept()
        connection.close()
        seen.append(address)

    with server:
        server.settimeout(20)
        thread = threading.Thread(target=accept)
        thread.start()
        client = in_network_namespace(path, socket.socket, socket.AF_INET6)
        with client:
            client.settimeout(20)
            client.connect((dual.address(other.number), 8113))
        thread.join()
    assert seen == [dual.address(number)]

"""Two identical stacks on three nodes are fully connected internally and isolated from each other."""

import contextlib
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from orch_model.templates.placeholders import container_id
from support.cluster.playground_driver import Playground
from support.cluster.talk import talk, tasks_by_node
from support.network.netlab import addresses, resolve
from support.process_state import in_network_namespace

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("access control cannot be bypassed")]

SERVICES = ("web", "db")
STACK = "services:" + "".join(
    f"""
  {name}:
    image: talker:1
    stop_signal: KILL
    x-orch: {{stop_delay: 0s}}
    deploy: {{replicas: 3, placement: {{max_replicas_per_node: 1}}}}"""
    for name in SERVICES
)


@dataclass(frozen=True)
class Member:
    """A task with its name, address and network namespace."""

    service: str
    slot: int
    name: str
    address: str
    path: Path


def members(playground: Playground, stack: str) -> list[Member]:
    """Returns a stack's tasks: one per service and node."""
    return [
        Member(service, task.slot, container_id(task)[:12], task.networks[0].addresses[0].partition("/")[0], path)
        for service in SERVICES
        for task, path in tasks_by_node(playground, f"{stack}_{service}", 3).values()
    ]


@pytest.fixture(scope="module")
def stacks(trio: Playground, talker: str) -> Iterator[dict[str, list[Member]]]:
    """The tasks of two identical stacks, by stack name.

    The nodes drop outbound traffic, so packets to private addresses cannot leave the playground.
    """
    assert talker in STACK
    for stack in ("here", "there"):
        trio.deploy(stack, STACK)
    for node in trio.nodes:
        trio.run_on(node.number, "ip", "route", "add", "unreachable", "10.0.0.0/8")
    yield {stack: members(trio, stack) for stack in ("here", "there")}
    for node in trio.nodes:
        trio.run_on(node.number, "ip", "route", "delete", "unreachable", "10.0.0.0/8")
    trio.orch("stack", "rm", "here", "there")


@pytest.mark.parametrize("stack", ["here", "there"])
def test_tasks_on_one_network_reach_each_other(stacks: dict[str, list[Member]], stack: str) -> None:
    """Tasks reach each other across nodes by address, slot name and service name, over TCP and UDP."""
    own = stacks[stack]
    for member in own:
        for other in own:
            assert addresses(resolve(str(member.path), f"{other.slot}.{other.service}")) == [other.address]
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                assert talk(other.address, 7, kind, path=member.path)[0] == other.name
        for service in SERVICES:
            tasks = {other.address: other.name for other in own if other.service == service}
            assert addresses(resolve(str(member.path), f"tasks.{service}")) == sorted(tasks)
            (virtual,) = addresses(resolve(str(member.path), service))
            assert {talk(virtual, 7, path=member.path)[0] for _ in range(9)} <= set(tasks.values())


@contextlib.contextmanager
def start_connections(member: Member, addresses: set[str]) -> Iterator[list[socket.socket]]:
    """Starts non-blocking connections from a task."""
    clients = in_network_namespace(member.path, lambda: [socket.socket() for _ in addresses])
    for client, address in zip(clients, addresses, strict=True):
        client.settimeout(0)
        client.connect_ex((address, 7))
    try:
        yield clients
    finally:
        for client in clients:
            client.close()


@pytest.mark.parametrize(("stack", "other"), [("here", "there"), ("there", "here")])
def test_networks_are_isolated(stacks: dict[str, list[Member]], stack: str, other: str) -> None:
    """Another stack's tasks and virtual IPs are unreachable from every node, and its names do not resolve."""
    foreign = {item.address for item in stacks[other]}
    for service in SERVICES:
        foreign |= set(addresses(resolve(str(stacks[other][0].path), service)))
    assert len(foreign) == 8
    for member in stacks[stack]:
        with start_connections(member, foreign) as unanswered:
            # Query the task's own network last. By then, any reachable foreign task would have responded.
            for item in stacks[stack]:
                assert talk(item.address, 7, path=member.path)[0] == item.name
            for client in unanswered:
                with pytest.raises(OSError, match="not connected"):
                    client.getpeername()
    assert foreign.isdisjoint(addresses(resolve(str(stacks[stack][0].path), f"{other}_web")))

"""What a real node shows to other hosts, and to tasks on its own network."""

import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

from orch_network.limits import VXLAN_PORT
from orch_proto.defaults import VNI_FIRST
from orch_runtime.capabilities import NUMBERS
from support.cluster.playground_driver import Playground, wait_for
from support.cluster.talk import first_answer, talk
from support.network.netlab import arrives, namespace_name, route_loopback, tool, udp_socket, vxlan_packet
from support.process_state import in_network_namespace

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("access control cannot be bypassed")]

PORTS = """
services:
  db:
    image: talker:1
    stop_grace_period: 0s
    deploy: {placement: {constraints: [node.hostname==node-1]}}
    ports:
      - 18400:7
      - 127.0.0.1:18401:7
      - 127.0.0.1:18401:7/udp
      - {host_ip: 127.0.0.1, published: 18402, target: 7, mode: host}
"""
PRIVATE = """
services:
  app:
    image: test:1
    command: [sh, -c, "echo hello >/index.html; exec httpd -f -h /"]
    stop_grace_period: 0s
    deploy: {placement: {constraints: [node.hostname==node-1]}}
"""
ROUTES = "    x-orch: {stop_delay: 0s, routes: [{host: app.localhost, port: 80}, {host: app.internal, port: 80}]}"
ON_HOST = """
services:
  app:
    image: test:1
    network_mode: host
    stop_grace_period: 0s
    healthcheck: {test: "grep CapBnd /proc/self/status >/new && mv /new /checked", interval: 1s}
"""


@contextmanager
def neighbour(node: str, link: str, subnet: str) -> Iterator[str]:
    """Yields a host at SUBNET.2 on a new link of a node. It routes everything through the node, which is SUBNET.1."""
    name, here = namespace_name(f"{os.getpid()}-{link}"), "/proc/self/ns/net"
    path = f"/run/netns/{name}"
    with ExitStack() as undo:
        tool(here, "ip", "netns", "add", name)
        undo.callback(tool, here, "ip", "netns", "delete", name)
        tool(node, "ip", "link", "add", link, "type", "veth", "peer", "name", link, "netns", name)
        undo.callback(tool, node, "ip", "link", "delete", link)
        for namespace, host in ((node, 1), (path, 2)):
            tool(namespace, "sh", "-ec", f"ip address add {subnet}.{host}/24 dev {link}; ip link set {link} up")
        tool(path, "ip", "route", "add", "default", "via", f"{subnet}.1")
        wait_for(partial(arrives, path, (f"{subnet}.1", 7), node), f"link {link}")
        yield path


def answers(path: str, address: str, port: int, kind: int = socket.SOCK_STREAM) -> bool:
    with in_network_namespace(path, socket.socket, socket.AF_INET, kind) as client:
        client.settimeout(0.3)
        try:
            client.connect((address, port))
            client.send(b"?\n")
            return bool(client.recv(100))
        except OSError:
            return False


@pytest.mark.usefixtures("talker")
def test_a_node_opens_nothing_to_its_neighbours_that_was_not_published(trio: Playground) -> None:
    """A neighbour reaches the public port, but no port on loopback, no task and no host behind the node."""
    node = trio.node.namespace_path
    with ExitStack() as undo:
        undo.callback(trio.orch, "stack", "rm", "closed")
        trio.deploy("closed", PORTS)
        (task,) = trio.wait_running("closed_db", 1)
        stranger = undo.enter_context(neighbour(str(node), "stranger", "192.0.2"))
        private = undo.enter_context(neighbour(str(node), "private", "198.51.100"))
        route_loopback(stranger, "192.0.2.1")
        first_answer("192.0.2.1", 18400, path=Path(stranger))
        for port, kind in ((18401, socket.SOCK_STREAM), (18401, socket.SOCK_DGRAM), (18402, socket.SOCK_STREAM)):
            first_answer("127.0.0.1", port, path=node)
            talk("127.0.0.1", port, kind, path=node)
            assert not answers(stranger, "127.0.0.1", port, kind)
            assert not answers(stranger, "192.0.2.1", port, kind)
        assert not answers(stranger, task.networks[0].addresses[0].partition("/")[0], 7)
        assert not arrives(stranger, ("198.51.100.2", 7), private)


def test_only_nodes_send_into_an_overlay(trio: Playground) -> None:
    """The same packets arrive from a node, even one without a task on the network, but not from a neighbour."""
    node, address = str(trio.node.namespace_path), str(trio.node.address)
    with ExitStack() as undo:
        undo.callback(trio.orch, "stack", "rm", "inner")
        trio.deploy("inner", PRIVATE)
        (task,) = trio.wait_running("inner_app", 1)
        target = task.networks[0].addresses[0].partition("/")[0]
        victim = undo.enter_context(udp_socket(f"{trio.node.run_dir}/network/netns/task-{task.id}"))
        victim.bind(("", 7))
        stranger = undo.enter_context(neighbour(node, "stranger", "192.0.2"))
        for path, data in ((stranger, b"stranger"), (str(trio.node_layout(2).namespace_path), b"node")):
            with udp_socket(path) as sender:
                for vni in range(VNI_FIRST, VNI_FIRST + 64):
                    sender.sendto(vxlan_packet(vni, address, target, 7, data), (address, VXLAN_PORT))
        assert victim.recv(100) == b"node"


def test_private_names_do_not_answer_strangers(trio: Playground) -> None:
    """The playground's host counts as the node itself. Another node has a private address."""

    def statuses(path: Path | str, address: str = str(trio.node.address)) -> list[str]:
        curl = ("curl", "-sk", "--noproxy", "*", "-m", "20", "-o", "/dev/null", "-w", "%{http_code}")
        options = ("-H", "X-Forwarded-For: 127.0.0.1", "--connect-to", f"::{address}:")
        return [tool(str(path), *curl, *options, f"https://app.{domain}") for domain in ("localhost", "internal")]

    with ExitStack() as undo:
        undo.callback(trio.orch, "stack", "rm", "named")
        trio.deploy("named", PRIVATE + ROUTES)
        stranger = undo.enter_context(neighbour(str(trio.node.namespace_path), "stranger", "192.0.2"))
        wait_for(lambda: statuses("/proc/self/ns/net") == ["200", "200"], "the routes")
        for loopback in ("127.0.0.1", "[::1]"):
            assert statuses(trio.node.namespace_path, loopback) == ["200", "200"]
        assert statuses(trio.node_layout(2).namespace_path) == ["403", "200"]
        assert statuses(stranger) == ["403", "403"]


def test_nothing_on_the_hosts_network_has_raw_sockets(trio: Playground) -> None:
    """A task, its health check, a command in it and a standalone container cannot read the node's traffic."""
    grep = ("grep", "-h", "CapBnd", "/proc/self/status")
    try:
        trio.deploy("onhost", ON_HOST)
        lines = trio.orch("exec", "onhost_app", *grep, "/proc/1/status", "/checked").stdout.splitlines()
    finally:
        trio.orch("stack", "rm", "onhost")
    lines += trio.orch("run", "--rm", "--network", "host", "test:1", *grep).stdout.splitlines()
    assert [int(line.split()[1], 16) >> NUMBERS["CAP_NET_RAW"] & 1 for line in lines] == [0, 0, 0, 0]

"""A cluster with default settings on hosts that have no IPv4 connectivity."""

import os
import socket
import socketserver
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import dns.message
import dns.rrset
import pytest

from support.cluster.chosen_addresses import ip, join, replace_address
from support.cluster.name_servers import NameServers, as_host_resolver
from support.cluster.playground_driver import Playground, on_node, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.cluster.talk import tasks_by_node
from support.process_state import in_network_namespace

pytestmark = pytest.mark.slow

#: The third host is not a node. It is the nodes' router and name server, a web server and a client.
OUTSIDE = "2001:db8:1::3"
RECORDS = {"A": "203.0.113.80", "AAAA": "2001:db8:2::80"}
#: The server listens only on IPv4, as many do.
STACK = """
services:
  web:
    image: test:1
    command: [sh, -c, "echo inside >/index.html; exec httpd -f -p 0.0.0.0:80 -h /"]
    stop_signal: KILL
    ports: ["8080:80"]
    x-orch: {routes: [{host: shop.test, port: 80}]}
    deploy: {placement: {constraints: [node.hostname == node-2]}}
"""


class _NameServer(socketserver.DatagramRequestHandler):
    def handle(self) -> None:
        response = dns.message.make_response(dns.message.from_wire(self.rfile.read()))
        (question,) = response.question
        if address := RECORDS.get(question.rdtype.name):
            response.answer.append(dns.rrset.from_text(question.name, 60, "IN", question.rdtype, address))
        self.wfile.write(response.to_wire())


class _WebServer(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        while self.rfile.readline().strip():
            pass
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\noutside\n")


class _Udp6(socketserver.UDPServer):
    address_family = socket.AF_INET6


class _Tcp6(socketserver.TCPServer):
    address_family = socket.AF_INET6


@contextmanager
def outside_servers(playground: Playground) -> Iterator[None]:
    """Runs the name server and the web server on the third host."""
    ip(playground, 3, f"address add {RECORDS['AAAA']}/128 dev lo")
    servers = on_node(
        playground.node_layout(3), lambda: (_Udp6((OUTSIDE, 53), _NameServer), _Tcp6(("::", 9000), _WebServer))
    )
    with ExitStack() as stack:
        for server in servers:
            stack.enter_context(server)
            threading.Thread(target=server.serve_forever, args=(0.05,)).start()
            stack.callback(server.shutdown)
        yield


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """Two nodes and a third host, with the stack deployed."""
    folder = tmp_path_factory.mktemp("ipv6")
    playground = Playground(f"six-{os.getpid()}", unique_subnet(1), folder, workers=2, datastore="embedded")
    with as_host_resolver(playground, NameServers([OUTSIDE], "")), running_playground(playground, "--no-cluster"):
        for node in (1, 2, 3):
            replace_address(playground, node, f"2001:db8:1::{node}/64")
        for node in (1, 2):
            ip(playground, node, f"-6 route add default via {OUTSIDE}")
        with outside_servers(playground):
            playground.run_on(1, "orch", "cluster", "init", "--advertise-addr", "2001:db8:1::1")
            join(playground, 2, "2001:db8:1::2", "[2001:db8:1::1]")
            build_test_image(playground, Path(busybox))
            assert "network shop_default (with IPv6, because" in playground.deploy("shop", STACK).stdout
            yield playground


def test_tasks_containers_and_builds_connect_out(hosts: Playground) -> None:
    """Each resolves an outside name that also has an IPv4 address, and reaches it over IPv6."""
    fetch = f"wget -qO- http://[{RECORDS['AAAA']}]:9000/"
    assert RECORDS["AAAA"] in hosts.orch("exec", "shop_web", "nslookup", "www.example.com.").stdout
    assert hosts.orch("exec", "shop_web", *fetch.split()).stdout == "outside\n"
    assert hosts.orch("run", "--rm", "test:1", *fetch.split()).stdout == "outside\n"
    steps = f"FROM test:1\nRUN nslookup www.example.com. | grep {RECORDS['AAAA']} && {fetch} | grep outside\n"
    hosts.orch("image", "build", "--tag", "fetched:1", str(Path(hosts.file(steps, "Dockerfile")).parent))


def test_ipv4_fails_without_a_timeout(hosts: Playground) -> None:
    """Every connection gets a reset, which unlike ICMP is not rate-limited, so a client moves on to IPv6 at once."""
    ((_, path),) = tasks_by_node(hosts, "shop_web", 1).values()
    for _ in range(30):
        with in_network_namespace(path, socket.socket) as client:
            client.settimeout(20)
            with pytest.raises(ConnectionRefusedError):
                client.connect((RECORDS["A"], 9000))


@pytest.mark.parametrize("node", [1, 2])
def test_published_ports_and_routes_answer(hosts: Playground, node: int) -> None:
    """Both reach a server that listens only on IPv4, also through the node that does not run it."""
    address = f"[2001:db8:1::{node}]"

    def answers(*arguments: str) -> bool:
        result = hosts.run_on(3, "curl", "-gksSm", "5", "--noproxy", "*", *arguments, ok=False)
        return result.stdout == "inside\n"

    wait_for(lambda: answers(f"http://{address}:8080/"), "an answer on the published port")
    wait_for(lambda: answers("--connect-to", f"::{address}:", "https://shop.test/"), "an answer on the route")


def test_the_doctor_finds_no_problem(hosts: Playground) -> None:
    """It reaches the name server and the other node over IPv6."""
    hosts.orch("doctor", "network")

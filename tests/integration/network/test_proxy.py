"""The proxy, run by a real keeper and tested with real connections."""

import errno
import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from orch_agent.daemon.upgrade import network_process_ids, replace_outdated_network_processes
from orch_network.protocol import PublishedPort
from orch_network.version import PROXY_VERSION_FILE
from support.network.client import NetworkClient
from support.network.netlab import FRONT, call_echo, task, until
from support.process_state import in_network_namespace

pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from support.network.lab import Lab

KEEPER = """
import json, sys
from orch_runtime.keeper import Keeper, ManagedProcess
root, network, proxy = sys.argv[1], *map(json.loads, sys.argv[2:])
Keeper(root, [ManagedProcess("network", network), ManagedProcess("proxy", proxy, enabled=False)]).run()
"""
WEB = "10.0.1.10"
MIB = 1 << 20


@dataclass
class Node:
    """A node whose network process and proxy are run by a keeper."""

    lab: Lab
    net: NetworkClient

    def proxies(self) -> list[int]:
        """Returns the PIDs of this node's proxies, identified by their directory argument."""
        directory = f"{self.lab.root}/proxy".encode()
        found = []
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            try:
                words = path.read_bytes().split(b"\0")
            except FileNotFoundError, ProcessLookupError:
                continue
            if b"orch_network.proxy.main" in words and directory in words:
                found.append(int(path.parent.name))
        return found

    def publish(self, version: int = 2, published: int = 8080) -> None:
        """Publishes the web server's port through the proxy and waits until it is open."""
        port = PublishedPort("tcp", published, "net1", "id-web", 80, endpoints=(WEB,), proxy_protocol=version)
        self.net.port_patch(port)
        until(lambda: self.is_open(published))

    def is_open(self, port: int) -> bool:
        """Returns whether a port on the node has a listener."""
        listening = subprocess.run(
            ["nsenter", f"--net={self.lab.node_path}", "--", "ss", "-Hltn", f"sport = {port}"],
            check=True,
            capture_output=True,
            text=True,
        )
        return bool(listening.stdout)

    def connect(self, port: int = 8080) -> socket.socket:
        """Connects to the node from another host."""
        client = in_network_namespace(self.lab.client_path, socket.socket)
        client.settimeout(20)
        try:
            client.connect((self.lab.NODE_ADDRESS, port))
        except OSError:
            client.close()  # an unclosed socket raises a ResourceWarning, which fails the test
            raise
        return client


@pytest.fixture
def node(lab: Lab) -> Iterator[Node]:
    """Yields a node with a web task and no published ports."""
    python = [sys.executable, "-I", "-m"]
    network = [*python, "orch_network.netd", "--root", str(lab.root), "--node", "test"]
    network += ["--resolv-conf", str(lab.resolv_conf)]
    proxy = [*python, "orch_network.proxy.main", f"{lab.root}/proxy"]
    argv = ["nsenter", f"--net={lab.node_path}", "--", sys.executable, "-c", KEEPER, str(lab.root)]
    with (lab.root / "netd.log").open("ab") as log:
        lab.netd = subprocess.Popen([*argv, json.dumps(network), json.dumps(proxy)], stdout=log, stderr=log)
    client = lab.connect()
    client.network_set(FRONT)
    client.attach(task("web", WEB))
    node = Node(lab, client)
    yield node
    client.close()
    lab.netd.send_signal(signal.SIGTERM)
    lab.netd.wait(20)
    assert not node.proxies()


def server(node: Node) -> socket.socket:
    """Returns a listening socket in the web task."""
    return in_network_namespace(node.lab.task_path("web"), socket.create_server, ("", 80))


def read_all(sock: socket.socket) -> bytes:
    data = b""
    while chunk := sock.recv(MIB):
        data += chunk
    return data


def test_task_receives_the_client_address(node: Node) -> None:
    """The header holds the source and destination addresses in the configured protocol version."""
    assert not node.proxies(), "nobody needs a proxy yet"
    with server(node) as web:
        for version in (1, 2):
            node.publish(version)
            with node.connect() as client:
                own_port = client.getsockname()[1]
                client.send(b"hello")
                client.shutdown(socket.SHUT_WR)
                accepted, _ = web.accept()
                with accepted:
                    accepted.settimeout(20)
                    received = read_all(accepted)
            if version == 1:
                assert received == f"PROXY TCP4 192.0.2.2 192.0.2.1 {own_port} 8080\r\nhello".encode()
            else:
                assert received[12:24] == bytes.fromhex("2111000c c0000202 c0000201")
                assert received[24:] == own_port.to_bytes(2, "big") + (8080).to_bytes(2, "big") + b"hello"


def test_half_closed_connections_are_relayed(node: Node) -> None:
    """A client that has finished sending still receives the response, and large transfers arrive intact."""
    node.publish()
    sent = os.urandom(5 * MIB)
    with server(node) as web, node.connect() as client:
        upload = threading.Thread(target=lambda: (client.sendall(sent), client.shutdown(socket.SHUT_WR)))
        upload.start()
        accepted, _ = web.accept()
        with accepted:
            accepted.settimeout(20)
            received = read_all(accepted)[28:]
            assert hashlib.sha256(received).digest() == hashlib.sha256(sent).digest()
            upload.join()
            download = threading.Thread(target=lambda: (accepted.sendall(received), accepted.shutdown(socket.SHUT_WR)))
            download.start()
            assert hashlib.sha256(read_all(client)).digest() == hashlib.sha256(sent).digest()
            download.join()


def test_a_reset_is_passed_on(node: Node) -> None:
    """The client gets a reset if the task aborts the connection or is not listening."""
    node.publish()
    with server(node) as web, node.connect() as client:
        accepted, _ = web.accept()
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        accepted.close()
        with pytest.raises(ConnectionResetError):
            client.recv(1)
    with pytest.raises(ConnectionResetError), node.connect() as client:  # the reset may arrive during connect
        client.recv(1)


def test_proxy_crash_refuses_no_connections(node: Node) -> None:
    """A client that connects while the proxy is down is served by its successor."""
    node.publish()
    with server(node) as web:
        (victim,) = node.proxies()
        os.kill(victim, signal.SIGSTOP)  # prevents it from accepting the client before it is killed
        with node.connect() as client:
            os.kill(victim, signal.SIGKILL)
            web.settimeout(20)
            accepted, _ = web.accept()
            with accepted:
                accepted.recv(28, socket.MSG_WAITALL)  # closing with unread data would send a reset
                accepted.sendall(b"here")
            assert read_all(client) == b"here"
        assert victim not in node.proxies()


def test_proxy_exits_when_no_port_needs_it(node: Node) -> None:
    """A port without the PROXY protocol reverts to NAT, and the proxy exits when the last port is removed."""
    node.publish(published=8080)
    node.publish(published=8081)
    node.lab.serve(node.lab.task_path("web"), "web", 80)
    plain = PublishedPort("tcp", 8080, "net1", "id-web", 80, endpoints=(WEB,))
    node.net.port_patch(plain)
    assert call_echo(node.lab.client_path, node.lab.NODE_ADDRESS, 8080)["client"] == node.lab.CLIENT_ADDRESS
    node.net.port_remove("tcp", 8081)
    node.net.port_remove("tcp", 8080)
    until(lambda: not node.proxies())
    with pytest.raises(OSError) as caught:  # noqa: PT011
        call_echo(node.lab.client_path, node.lab.NODE_ADDRESS, 8081)
    assert caught.value.errno == errno.ECONNREFUSED
    node.publish(published=8081)
    assert len(node.proxies()) == 1


def test_ipv6_clients_reach_an_ipv4_only_network(node: Node) -> None:
    """The proxy serves IPv6 clients, while IPv4 clients use NAT and keep their address."""
    node.lab.serve(node.lab.task_path("web"), "web", 80)
    node.net.port_patch(PublishedPort("tcp", 8080, "net1", "id-web", 80, endpoints=(WEB,)))
    until(lambda: node.proxies() and node.is_open(8080))
    assert call_echo(node.lab.node_path, "::1", 8080)["name"] == "web"
    assert call_echo(node.lab.client_path, node.lab.NODE_ADDRESS, 8080)["client"] == node.lab.CLIENT_ADDRESS


def test_an_outdated_proxy_drains_its_connections(node: Node) -> None:
    """Only an outdated process is replaced. The old proxy exits after its connections have closed."""
    node.publish()
    root = Path(node.lab.root)
    with server(node) as web, node.connect() as client:
        web.settimeout(20)
        with web.accept()[0] as accepted:
            accepted.recv(28, socket.MSG_WAITALL)
            before = network_process_ids(root)
            replace_outdated_network_processes(root)
            assert network_process_ids(root) == before
            (root / "proxy" / PROXY_VERSION_FILE).write_text('{"protocol": 0}')
            replace_outdated_network_processes(root)
            with node.connect(), web.accept()[0]:
                assert len(network_process_ids(root).items() - before.items()) == 1
            accepted.sendall(b"still here")
        assert read_all(client) == b"still here"
    until(lambda: len(node.proxies()) == 1)

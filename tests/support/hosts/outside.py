"""A host on a playground's network that is not a node. It is both a client and a web server."""

import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer

from orch_playground import network
from orch_playground.layout import NodeLayout
from support.cluster.playground_driver import Playground, on_node
from support.network.netlab import family_of

PORT = 8000
GREETING = "hello from outside"
#: The host takes the address of a node that no test has.
_NODE_NUMBER = 50


class _Greeter(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(GREETING.encode())

    def log_message(self, *_: object) -> None:
        pass


class _DualStackServer(ThreadingTCPServer):
    address_family = socket.AF_INET6
    daemon_threads = True


def url(address: str, port: int) -> str:
    return f"http://[{address}]:{port}" if ":" in address else f"http://{address}:{port}"


def fetch(namespace: Path, *arguments: str) -> str:
    """Returns the page that curl gets in a network namespace, or an empty string."""
    curl = ["curl", "--silent", "--fail", "--noproxy", "*", "--connect-timeout", "3", "--max-time", "20", *arguments]
    return subprocess.run(
        ["nsenter", f"--net={namespace}", *curl], capture_output=True, text=True, check=False
    ).stdout.strip()


@dataclass
class OutsideHost:
    """A host that serves `GREETING` on `PORT`."""

    layout: NodeLayout
    address: str

    def fetch(self, *arguments: str) -> str:
        """Returns the page that curl gets on this host, or an empty string."""
        return fetch(self.layout.namespace_path, *arguments)

    def can_connect(self, address: str, port: int) -> bool:
        """Returns whether a TCP connection succeeds within a second."""
        with on_node(self.layout, lambda: socket.socket(family_of(address))) as client:
            client.settimeout(1)
            return client.connect_ex((address, port)) == 0


@contextmanager
def outside_host(playground: Playground) -> Iterator[OutsideHost]:
    """Connects such a host to a running playground during a block."""
    layout = replace(playground.layout, node_count=_NODE_NUMBER).nodes[-1]
    network.create_node(playground.layout, layout)
    try:
        with on_node(layout, lambda: _DualStackServer(("::", PORT), _Greeter)) as server:
            threading.Thread(target=server.serve_forever).start()
            try:
                yield OutsideHost(layout, str(layout.address))
            finally:
                server.shutdown()
    finally:
        network.remove_node(layout)

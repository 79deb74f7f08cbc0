"""The network process takes over the firewall rules of the last release without disturbing traffic."""

import json
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from threading import Event
from typing import TYPE_CHECKING

import pytest

from support.cluster.old_release import old_python
from support.network.netlab import addresses, resolve, tool
from support.process_state import in_network_namespace

if TYPE_CHECKING:
    from support.network.lab import Lab

#: The old release runs this, because its requests may have other fields.
DEPLOY = """
import sys
from orch_network.client import NetworkClient
from orch_network.protocol import *
net = NetworkClient(sys.argv[1])
net.network_set(Network("net1", "front", "10.0.1.0/24", "10.0.1.1"))
for name, address in ("client", "10.0.1.5"), ("web", "10.0.1.10"):
    net.attach(Task(name, (TaskAddress("net1", address),)))
web = Service("web", "web", vip="10.0.1.2", endpoints=(Endpoint("web", 1, "10.0.1.10"),))
net.call(OP_SERVICE_PATCH, network_id="net1", service=to_json(web))
net.call(OP_PORT_PATCH, port=to_json(PublishedPort("tcp", 8080, "net1", "web", 80, endpoints=("10.0.1.10",))))
"""


def listed(lab: Lab, kind: str) -> list[dict[str, object]]:
    """Returns the rules or maps of the node, the router and a task."""
    paths = (lab.node_path, lab.router_path("net1"), lab.task_path("client"))
    rulesets = [json.loads(tool(path, "nft", "-j", "list", "ruleset"))["nftables"] for path in paths]
    return [item[kind] for ruleset in rulesets for item in ruleset if kind in item]


def exchange(client: socket.socket, server: socket.socket) -> None:
    for sender, receiver in ((server, client), (client, server)):
        receiver.settimeout(10)
        sender.sendall(b"?")
        assert receiver.recv(1) == b"?"


@pytest.mark.slow
def test_connections_survive_the_upgrade(lab: Lab, tmp_path: Path) -> None:
    """Connections to a published port and to a VIP stay open, new ones succeed throughout, and no map is replaced."""
    python = old_python(tmp_path)
    lab.start(python=python)
    lab.connect().close()
    subprocess.run([python, "-I", "-c", DEPLOY, lab.root / "network.sock"], check=True)
    tool(lab.node_path, "nft", "add rule ip orch user tcp dport 9 drop")
    maps = listed(lab, "map")
    targets = {lab.client_path: (lab.NODE_ADDRESS, 8080), lab.task_path("client"): ("10.0.1.2", 80)}
    done = Event()

    def connect(path: str, owner: ExitStack) -> tuple[socket.socket, socket.socket]:
        client = owner.enter_context(in_network_namespace(path, socket.create_connection, targets[path], 10))
        return client, owner.enter_context(listener.accept()[0])

    def use_connections() -> None:
        with ExitStack() as owner:
            for ends in [*held, *(connect(path, owner) for path in targets)]:
                exchange(*ends)

    def repeat() -> None:
        while not done.wait(0.001):
            use_connections()

    with ExitStack() as stack:
        listener = stack.enter_context(in_network_namespace(lab.task_path("web"), socket.create_server, ("", 80)))
        listener.settimeout(10)
        held = [connect(path, stack) for path in targets]
        traffic = stack.enter_context(ThreadPoolExecutor(1)).submit(repeat)
        try:
            lab.kill()
            lab.start()
            with lab.connect() as net:
                assert "failed" not in net.stats()["repairs"]
                assert net.reconcile() == []
        finally:
            done.set()
        traffic.result()
        use_connections()

    assert [rule["chain"] for rule in listed(lab, "rule") if "comment" not in rule] == ["user"]
    assert listed(lab, "map") == maps
    assert addresses(resolve(lab.task_path("client"), "web")) == ["10.0.1.2"]

"""Conflicts between published ports and programs on the host."""

from __future__ import annotations

from typing import TYPE_CHECKING

from network.client import NetworkClient
from network.netlab import FRONT, call_echo, task
from orch_network.protocol import PublishedPort

if TYPE_CHECKING:
    from network.conftest import Lab


def test_host_program_keeps_its_port(lab: Lab, net: NetworkClient) -> None:
    """A port that is in use causes a warning, and is published in the first pass after the program exits."""
    program = lab.serve(lab.node_path, "program", 8080)
    net.network_set(FRONT)
    net.attach(task("web", "10.0.1.5"))
    lab.serve(lab.task_path("web"), "web", 80)
    port = PublishedPort("tcp", 8080, "net1", "id-web", 80, endpoints=("10.0.1.5",))
    for publish in (net.port_patch, lambda published: net.ports_set([published])):
        publish(port)
        assert call_echo(lab.client_path, lab.NODE_ADDRESS, 8080)["name"] == "program"
    ((warning, _),) = net.status()["notes"]["network"]
    assert warning == "port 8080/tcp is not published on this node"
    lab.kill()
    lab.start()
    restarted = lab.connect()
    assert call_echo(lab.client_path, lab.NODE_ADDRESS, 8080)["name"] == "program"
    program.close()
    assert [repair["kind"] for repair in restarted.reconcile()] == ["taken-port"]
    assert call_echo(lab.client_path, lab.NODE_ADDRESS, 8080)["name"] == "web"
    restarted.close()

"""Conflicts between published ports and programs on the host."""

from typing import TYPE_CHECKING

import pytest
from msgspec.structs import replace

from orch_network.protocol import OP_PORTS_TRY, PORTS_USED_BY, PublishedPort
from support.network.client import NetworkClient
from support.network.netlab import FRONT, call_echo, task, tool, udp_socket
from support.processes import idle_shell

pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from support.network.lab import Lab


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


@pytest.mark.parametrize("kind", ["tcp", "udp"])
def test_ports_on_addresses_that_the_node_gets_later(lab: Lab, net: NetworkClient, kind: str) -> None:
    """Whoever has the port first keeps it. A link-local address cannot be reserved, so there the program wins."""
    net.network_set(replace(FRONT, subnet6="fd00:1::/64", gateway6="fd00:1::1"))
    for number, address in enumerate(("192.0.2.99", "2001:db8::99", "fe80::99"), 8080):
        program = lab.serve(lab.node_path, "program", number, kind=kind)
        net.ports_set([PublishedPort(kind, number, FRONT.id, "id-web", 80, host_ip=address)])
        assert address not in tool(lab.node_path, "nft", "list", "ruleset")
        tried = net.call(OP_PORTS_TRY, ports=[{"host_ip": address, "protocol": kind, "published": number}])
        assert "pid" in tried[PORTS_USED_BY][0]
        assert tried["lacks_address"] == [True]
        program.close()
        net.reconcile()
        assert address in tool(lab.node_path, "nft", "list", "ruleset")
    lab.serve(lab.node_path, "program", number, kind=kind)
    net.reconcile()
    assert address not in tool(lab.node_path, "nft", "list", "ruleset")


def test_a_reservation_at_another_address_does_not_hide_a_program(lab: Lab, net: NetworkClient) -> None:
    """The network process has a socket with the same number, and is found first."""
    net.network_set(FRONT)
    port = PublishedPort("udp", 8080, FRONT.id, "id-web", 80, host_ip="127.0.0.1")
    net.port_patch(port)
    with udp_socket(lab.node_path) as server, idle_shell(pass_fds=[server.fileno()]):
        server.bind((lab.NODE_ADDRESS, 8080))
        server.close()
        net.port_patch(replace(port, host_ip=lab.NODE_ADDRESS))
        assert lab.NODE_ADDRESS not in tool(lab.node_path, "nft", "list", "ruleset")

"""A node takes VXLAN only from the cluster's nodes, without any firewall. The lab's client sends the packets."""

import socket
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from orch_network.limits import VXLAN_PORT
from orch_network.protocol import Peer, PublishedPort, Remote, Task, TaskAddress
from support.network.client import NetworkClient
from support.network.lab import Lab
from support.network.netlab import (
    BACK,
    FIREWALL,
    FRONT,
    arrives,
    family_of,
    service,
    task,
    tool,
    udp_socket,
    until,
    vxlan_packet,
)
from support.process_state import in_network_namespace

pytestmark = pytest.mark.slow

VNI, VICTIM = 4711, "10.0.1.5"
_UDP_SEGMENT = 103  # linux/udp.h


@dataclass
class Wire:
    """The addresses of the node and of the sender, and a socket of a task on the node."""

    lab: Lab
    node: str
    sender: str
    victim: socket.socket

    def injects(self, *vnis: int, port: int = VXLAN_PORT) -> bool:
        """Sends one packet for each VNI, all in one buffer. Returns whether the task gets any."""
        packets = [vxlan_packet(vni, self.node, VICTIM, self.victim.getsockname()[1]) for vni in vnis or [VNI]]
        with udp_socket(self.lab.client_path, family=family_of(self.node)) as sender:
            sender.setsockopt(socket.SOL_UDP, _UDP_SEGMENT, len(packets[0]))
            sender.sendto(b"".join(packets), (self.node, port))
        with suppress(TimeoutError):
            return bool(self.victim.recv(1))
        return False


@pytest.fixture(params=[(Lab.NODE_ADDRESS, Lab.CLIENT_ADDRESS), ("2001:db8::1", "2001:db8::2")], ids=["ipv4", "ipv6"])
def wire(lab: Lab, net: NetworkClient, request: pytest.FixtureRequest) -> Iterator[Wire]:
    """Yields a node with one task on an overlay network."""
    node, sender = request.param
    for path, address in ((lab.node_path, "2001:db8::1/64"), (lab.client_path, "2001:db8::2/64")):
        tool(path, "ip", "address", "add", address, "dev", "out0", "nodad")
    until(lambda: arrives(lab.client_path, (node, 7), lab.node_path))
    net.network_set(replace(FRONT, vni=VNI, underlay=node))
    with udp_socket(net.attach(task("victim", VICTIM)), 0.1) as victim:
        victim.bind(("", 7))
        yield Wire(lab, node, sender, victim)


def attach_attacker(net: NetworkClient, vxlan_port: int = VXLAN_PORT) -> str:
    """Returns the namespace of a task on another network."""
    net.network_set(replace(BACK, vxlan_port=vxlan_port, subnet6="fd00:2::/64", gateway6="fd00:2::1"))
    return net.attach(Task("attacker", (TaskAddress(BACK.id, "10.0.2.5", "fd00:2::5"),), BACK.id))


def test_only_nodes_send_into_an_overlay(wire: Wire, net: NetworkClient) -> None:
    """A node is known from the table of peers or from its tasks, until neither names it."""
    web = replace(service("web", ""), remotes=(Remote("10.0.1.6", wire.sender),))
    assert not wire.injects()
    assert not wire.injects(99, VNI), "the filter sees only the first header of a buffer"
    net.peers_set([Peer(wire.sender)])
    until(wire.injects)
    net.service_patch(FRONT.id, web)
    net.peers_set([])
    until(wire.injects)
    net.service_remove(FRONT.id, web.id)
    assert not wire.injects()
    net.network_set(replace(FRONT, vni=VNI + 1, underlay=wire.node, vxlan_port=7789))
    assert not wire.injects(VNI + 1, port=7789)
    net.service_patch(FRONT.id, web)
    until(lambda: wire.injects(VNI + 1, port=7789))
    assert net.reconcile() == []
    net.detach("victim")
    net.network_remove(FRONT.id)
    assert net.reconcile() == []
    assert "elements" not in tool(wire.lab.node_path, "nft", "list", "ruleset")


def test_the_filter_needs_no_agent(wire: Wire, lab: Lab, net: NetworkClient) -> None:
    """A restart changes nothing, and a node without the rules, as after an upgrade, builds them from its journal."""
    net.service_patch(FRONT.id, replace(service("web", ""), remotes=(Remote("10.0.1.6", wire.sender),)))
    lab.kill()
    until(wire.injects)
    lab.start()
    lab.connect().close()
    assert "node-elements" not in (lab.root / "netd.log").read_text()
    lab.kill()
    tool(lab.node_path, "nft", "flush ruleset")
    lab.start()
    with lab.connect() as restarted:
        until(wire.injects)
        restarted.service_remove(FRONT.id, "id-web")
    assert not wire.injects()


def test_a_saved_ruleset_loads(wire: Wire, lab: Lab, net: NetworkClient) -> None:
    """The node then forgets the peers in it. It drops their packets before they reach a router."""
    net.peers_set([Peer(wire.sender)])
    saved = lab.root / "saved.nft"
    saved.write_text("flush ruleset\n" + tool(lab.node_path, "nft", "list", "ruleset"))
    net.peers_set([])
    tool(lab.node_path, "nft", "-f", str(saved))
    net.reconcile()
    tool(lab.router_path(FRONT.id), "nft", "flush chain ip orch answers")
    assert not wire.injects()


def test_another_program_keeps_its_vxlan(wire: Wire, lab: Lab) -> None:
    """It shares the port, and its peer is not a node."""
    ends = ((lab.node_path, wire.sender, "198.51.100.1"), (lab.client_path, wire.node, "198.51.100.2"))
    for path, remote, address in ends:
        create = f"ip link add other up type vxlan id 99 dstport {VXLAN_PORT} remote {remote}"
        tool(path, "sh", "-ec", f"{create}; ip address add {address}/24 dev other")
    until(lambda: arrives(lab.client_path, ("198.51.100.1", 7), lab.node_path))


def test_a_node_forwards_no_vxlan_to_another(wire: Wire, lab: Lab, net: NetworkClient) -> None:
    """Masquerading would give it the node's address. This task's own network has another port, as during a change."""
    attacker = attach_attacker(net, vxlan_port=7789)
    net.peers_set([Peer(wire.sender)])
    assert until(lambda: arrives(attacker, (wire.sender, 7), lab.client_path)) == wire.node
    assert not arrives(attacker, (wire.sender, VXLAN_PORT), lab.client_path)
    net.peers_set([])
    assert not arrives(attacker, (wire.sender, VXLAN_PORT), lab.client_path), "it may be a node's second address"


@pytest.mark.parametrize("offset", [0, 1], ids=["vxlan", "wireguard"])
def test_a_task_gets_no_traffic_between_nodes(wire: Wire, lab: Lab, net: NetworkClient, offset: int) -> None:
    """It sends from their port, so that another node's packets look like replies. It begins before they use it."""
    family, port = family_of(wire.node), 47_789 + offset
    net.peers_set([Peer(wire.sender)])
    with udp_socket(attach_attacker(net), 0.1, family) as attacker, udp_socket(lab.client_path, 0.1, family) as peer:
        attacker.bind(("", port))
        peer.bind(("", 40_000))

        def intercepts() -> bool:
            attacker.sendto(b"?", (wire.sender, 40_000))
            with suppress(TimeoutError):
                peer.recv(1)
            peer.sendto(vxlan_packet(VNI, wire.node, VICTIM, 7), (wire.node, port))
            with suppress(TimeoutError):
                return bool(attacker.recv(1))
            return False

        until(lambda: arrives(lab.task_path("attacker"), (wire.sender, 7), lab.client_path))
        until(net.flows_settle)
        assert intercepts()
        net.network_set(replace(FRONT, vni=VNI, underlay=wire.node, vxlan_port=47_789))
        until(net.flows_settle)
        assert not intercepts()
        if not offset:
            assert wire.victim.recv(1)


def test_the_shipped_firewall_names_no_nodes(wire: Wire, net: NetworkClient) -> None:
    """The operator has to enter them."""
    net.peers_set([Peer(wire.sender)])
    tool(wire.lab.node_path, "nft", "-f", FIREWALL)
    assert not wire.injects()


def test_a_task_gets_no_connection_to_its_node(wire: Wire, lab: Lab, net: NetworkClient) -> None:
    """It connects to a client from port 443, so that the client's connection to that port looks like the reply."""
    family, path = family_of(wire.node), attach_attacker(net)
    until(lambda: arrives(path, (wire.sender, 7), lab.client_path))
    # Like a client behind a firewall, this one does not refuse the task's connection.
    firewall = "table inet client { chain input { type filter hook input priority 0; tcp flags == syn drop; }; }"
    tool(lab.client_path, "nft", firewall)
    with (
        in_network_namespace(path, socket.socket, family) as attacker,
        in_network_namespace(lab.client_path, socket.socket, family) as client,
    ):
        for end, port, other in ((attacker, 443, (wire.sender, 40_000)), (client, 40_000, (wire.node, 443))):
            end.bind(("", port))
            end.settimeout(0.5)
            assert end.connect_ex(other) != 0


@pytest.mark.parametrize("wire", [("2001:db8::1", "2001:db8::2")], indirect=True, ids=["ipv6"])
def test_vxlan_behind_an_extension_header_is_dropped(wire: Wire, lab: Lab, net: NetworkClient) -> None:
    """Only a task with raw sockets sends that from a node's address. A node's fragments still arrive."""
    net.peers_set([Peer(wire.sender)])
    until(wire.injects)
    with udp_socket(lab.client_path, family=socket.AF_INET6) as sender:
        for options, data in ((bytes((0, 0, 1, 4, 0, 0, 0, 0)), b"task"), (b"", b"node" * 355)):
            sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_DSTOPTS, options)
            sender.sendto(vxlan_packet(VNI, wire.node, VICTIM, 7, data), (wire.node, VXLAN_PORT))
    assert wire.victim.recv(4) == b"node"


def test_a_task_gets_no_connection_to_a_port_of_its_network(wire: Wire, lab: Lab, net: NetworkClient) -> None:
    """Its own connection from that port expires after the router, so only the router takes the client's for a reply."""
    family, path = family_of(wire.node), attach_attacker(net)
    net.port_patch(PublishedPort("tcp", 443, BACK.id, "id-web", 443, endpoints=("10.0.2.6", "fd00:2::6")))
    until(lambda: arrives(path, (wire.sender, 7), lab.client_path))
    ttl = (
        (socket.SOL_IP, socket.IP_TTL) if family == socket.AF_INET else (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS)
    )
    # The node limits the rate of its errors, so an attacker can avoid them.
    quiet = "chain output { type filter hook output priority 0; ct state related drop; }"
    tool(lab.node_path, "nft", f"table inet quiet {{ {quiet}; }}")
    with (
        in_network_namespace(path, socket.socket, family) as attacker,
        in_network_namespace(lab.client_path, socket.socket, family) as client,
    ):
        attacker.setsockopt(*ttl, 2)
        for end, port, other in ((attacker, 443, (wire.sender, 40_000)), (client, 40_000, (wire.node, 443))):
            end.bind(("", port))
            end.settimeout(0.3)
            assert end.connect_ex(other) != 0
            attacker.setsockopt(*ttl, 64)

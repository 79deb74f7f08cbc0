"""A sender that keeps its source port, as syslog and WireGuard do, follows every change of a published port."""

import contextlib
import json
import socket
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from orch_network.addresses import IPV4
from orch_network.kernel import conntrack
from orch_network.kernel.netlink import NETLINK_NETFILTER, NetlinkSocket
from orch_network.protocol import Endpoint, PublishedPort, Service, Task, TaskAddress
from orch_network.store import DesiredStateStore
from support.network.client import NetworkClient
from support.network.lab import Lab
from support.network.netlab import BACK, FRONT, arrives, family_of, tool, udp_socket, until
from support.process_state import in_network_namespace

pytestmark = pytest.mark.slow

NODE6, CLIENT6 = "2001:db8::1", "2001:db8::2"
NETWORKS = (
    replace(FRONT, subnet6="fd00:1::/64", gateway6="fd00:1::1"),
    replace(BACK, subnet6="fd00:2::/64", gateway6="fd00:2::1"),
)
#: Each task is a service of its own, and has the number of its network and of its address.
TASKS = {"a": (1, 10), "b": (1, 11), "c": (2, 10)}


def addresses_of(name: str) -> tuple[str, str]:
    network, host = TASKS[name]
    return f"10.0.{network}.{host}", f"fd00:{network}::{host}"


def service_of(name: str) -> Service:
    (ipv4, ipv6), (network, host) = addresses_of(name), TASKS[name]
    endpoint = Endpoint(name, 1, ipv4, address6=ipv6)
    return Service(name, name, (), f"10.0.{network}.1{host}", (endpoint,), vip6=f"fd00:{network}::1{host}")


def port_of(name: str, published: int = 514) -> PublishedPort:
    return PublishedPort("udp", published, f"net{TASKS[name][0]}", name, 514, endpoints=addresses_of(name))


@pytest.fixture(autouse=True)
def _services(lab: Lab, net: NetworkClient) -> None:
    for path, address in ((lab.node_path, NODE6), (lab.client_path, CLIENT6)):
        tool(path, "ip", "addr", "add", f"{address}/64", "dev", "out0", "nodad")
    for network in NETWORKS:
        net.network_set(network)
    for name, (number, _) in TASKS.items():
        path = net.attach(Task(name, (TaskAddress(f"net{number}", *addresses_of(name)),)))
        lab.serve(path, name, 514, kind="udp")
        net.service_patch(f"net{number}", service_of(name))


class Sender:
    """One socket that sends to one address."""

    def __init__(self, path: str, address: str, port: int = 514) -> None:
        self.socket = udp_socket(path, 0.05, family_of(address))
        self._target = address, port

    def ask(self) -> str:
        self.socket.sendto(b"?", self._target)
        with contextlib.suppress(TimeoutError):
            return str(json.loads(self.socket.recv(2048))["name"])
        return ""

    def expect(self, name: str) -> None:
        """Sends until the named server answers, or with an empty name until nobody does."""
        until(lambda: self.ask() == name)


@pytest.fixture
def senders(lab: Lab) -> Iterator[list[Sender]]:
    """Yields senders outside in both families, and one on the node."""
    routes = ((lab.client_path, lab.NODE_ADDRESS), (lab.client_path, NODE6), (lab.node_path, "127.0.0.1"))
    made = [Sender(*route) for route in routes]
    yield made
    for sender in made:
        sender.socket.close()


def expect(net: NetworkClient, senders: list[Sender], name: str) -> None:
    until(net.flows_settle)
    for sender in senders:
        sender.expect(name)
        sender.ask()


def test_senders_follow_a_port_through_its_life(lab: Lab, net: NetworkClient, senders: list[Sender]) -> None:
    """The port opens, loses its task, changes its service, target and network, closes and opens again."""
    expect(net, senders, "")
    net.port_patch(port_of("a"))
    expect(net, senders, "a")
    net.port_patch(replace(port_of("a"), endpoints=()))
    net.service_patch("net1", replace(service_of("a"), endpoints=()))
    expect(net, senders, "")
    net.service_patch("net1", service_of("a"))
    net.port_patch(port_of("a"))
    expect(net, senders, "a")
    net.port_patch(port_of("b"))
    expect(net, senders, "b")
    lab.serve(lab.task_path("b"), "other target", 515, kind="udp")
    net.port_patch(replace(port_of("b"), target=515))
    expect(net, senders, "other target")
    net.port_patch(port_of("c"))
    expect(net, senders, "c")
    net.port_remove("udp", 514)
    expect(net, senders, "")
    net.ports_set([port_of("a", number) for number in range(500, 530)])
    expect(net, senders, "a")


def test_a_port_passes_between_a_service_and_a_host_program(
    lab: Lab, net: NetworkClient, senders: list[Sender]
) -> None:
    """A closed port's senders reach the program that takes it over, and return when that program has ended."""
    net.port_patch(port_of("a"))
    expect(net, senders, "a")
    net.port_remove("udp", 514)
    program = lab.serve(lab.node_path, "host", 514, kind="udp")
    expect(net, senders, "host")
    net.port_patch(port_of("a"))
    program.close()
    net.reconcile()
    expect(net, senders, "a")


def test_a_flow_that_the_node_began_reaches_the_port(lab: Lab, net: NetworkClient) -> None:
    """A peer's datagrams are replies to conntrack if the port's previous user sent first. They move all the same."""
    sender = Sender(lab.client_path, lab.NODE_ADDRESS)
    with sender.socket:
        sender.socket.bind(("", 4000))
        with udp_socket(lab.node_path) as previous:
            previous.bind(("", 514))
            previous.sendto(b'{"name": "previous"}', (lab.CLIENT_ADDRESS, 4000))
            sender.expect("previous")
        net.port_patch(port_of("a"))
        expect(net, [sender], "a")


@pytest.mark.parametrize("successor", ["b", "c"])
def test_a_restart_completes_the_change(lab: Lab, net: NetworkClient, senders: list[Sender], successor: str) -> None:
    """A process that is killed between a change and its flush leaves the flush to the next one."""
    net.port_patch(port_of("a"))
    expect(net, senders, "a")
    lab.kill()
    desired = DesiredStateStore(str(lab.root / "desired"), lambda _line, _failure: None)
    desired.save("port", "any+udp+514", port_of(successor))
    desired.close()
    lab.start()
    with contextlib.closing(lab.connect()) as restarted:
        expect(restarted, senders, successor)


@pytest.mark.parametrize("vip", ["10.0.1.110", "fd00:1::110"])
def test_a_sender_to_a_virtual_ip_is_answered_again(lab: Lab, net: NetworkClient, vip: str) -> None:
    """Datagrams that arrive while a service has no task leave nothing behind."""
    sender = Sender(lab.task_path("b"), vip)
    with sender.socket:
        for endpoints, name in (((), ""), (service_of("a").endpoints, "a")) * 2:
            net.service_patch("net1", replace(service_of("a"), endpoints=endpoints))
            expect(net, [sender], name)


def test_other_flows_are_neither_parsed_nor_deleted(lab: Lab, net: NetworkClient, senders: list[Sender]) -> None:
    """Only the UDP flows of a changed port are looked at, and a flow to that port of another host stays."""
    net.ports_set([port_of("a", 600)])
    with udp_socket(lab.node_path) as other, in_network_namespace(lab.node_path, socket.socket) as stream:
        for number in range(500, 550):
            other.sendto(b"?", (lab.CLIENT_ADDRESS, number))
        stream.setblocking(False)  # noqa: FBT003 -- the standard library's signature
        stream.connect_ex(("192.0.2.99", 514))
    net.port_patch(port_of("a"))
    expect(net, senders[:1], "a")
    seen: list[tuple[conntrack.Direction, conntrack.Direction]] = []

    def record(original: conntrack.Direction, reply: conntrack.Direction) -> bool:
        seen.append((original, reply))
        return False

    with contextlib.closing(in_network_namespace(lab.node_path, NetlinkSocket, NETLINK_NETFILTER)) as netlink:
        conntrack.flush_udp(netlink, IPV4, {514}, record)
    assert sorted(socket.inet_ntoa(flow.destination) for flow, _ in seen) == [lab.NODE_ADDRESS, lab.CLIENT_ADDRESS]


@pytest.mark.parametrize("ends", [(Lab.NODE_ADDRESS, Lab.CLIENT_ADDRESS), (NODE6, CLIENT6)], ids=["ipv4", "ipv6"])
@pytest.mark.parametrize(("kind", "kept"), [("administrators", (123, 514, 51820)), ("team", ()), ("isolated", ())])
def test_a_task_gets_no_datagrams_of_others(
    lab: Lab, net: NetworkClient, ends: tuple[str, str], kind: str, kept: tuple[int, ...]
) -> None:
    """It sends to a client from a server's port. If it keeps that port, it gets the client's next datagram."""
    node, client_address = ends
    family = family_of(node)
    host_port = 123
    published = [port_of("a"), port_of("c", 515), port_of("a", 51820), replace(port_of("c", 51821), host_ip=node)]
    network = replace(NETWORKS[0], id="net3", isolated=True) if kind == "isolated" else NETWORKS[0]
    net.network_set(network)
    published[0] = replace(published[0], network_id=network.id)
    net.ports_set(published)
    path = net.attach(Task("thief", (TaskAddress(network.id, "10.0.1.66", "fd00:1::66"),), confined=kind == "team"))
    until(lambda: arrives(path, (client_address, 7), lab.client_path))
    until(net.flows_settle)
    for port in (host_port, *(each.published for each in published)):
        with udp_socket(path, 5, family) as thief, udp_socket(lab.client_path, 5, family) as client:
            thief.bind(("", port))
            client.bind(("", 7000))
            # The first datagram is dropped if the kernel happens to choose another published port.
            for _ in range(2):
                thief.sendto(b"%d" % port, (client_address, 7000))
            data, seen_as = client.recvfrom(100)
            if int(data) != port:  # the second datagram of the last round was late
                _, seen_as = client.recvfrom(100)
            client.sendto(b"secret", (node, port))
            client.sendto(b"answer", seen_as)
            assert thief.recv(100) == (b"secret" if port in kept else b"answer"), port
    assert net.reconcile() == []


def test_a_confined_task_cannot_draw_a_published_port(lab: Lab, net: NetworkClient) -> None:
    """It makes the kernel choose source ports until one would be published."""
    published = range(32768, 65536, 100)
    net.ports_set([port_of("c", number) for number in published])
    path = net.attach(Task("thief", (TaskAddress(FRONT.id, "10.0.1.66", "fd00:1::66"),), confined=True))
    drawn = set()
    with udp_socket(lab.client_path, 0.02) as client:
        client.bind(("", 7000))
        for port in published:
            with udp_socket(path) as thief, contextlib.suppress(TimeoutError):
                thief.bind(("", port))
                thief.sendto(b"?", (Lab.CLIENT_ADDRESS, 7000))
                drawn.add(client.recvfrom(1)[1][1])
    assert drawn
    assert drawn.isdisjoint(published)


@pytest.mark.parametrize("ends", [(Lab.NODE_ADDRESS, Lab.CLIENT_ADDRESS), (NODE6, CLIENT6)], ids=["ipv4", "ipv6"])
@pytest.mark.parametrize(("confined", "port"), [(True, 51820), (False, 123)])
def test_a_task_gives_way_to_a_server_of_the_host(
    lab: Lab, net: NetworkClient, ends: tuple[str, str], port: int, *, confined: bool
) -> None:
    """The server's port is one from which such tasks may send, and the task has used it first."""
    node, client_address = ends
    family = family_of(node)
    path = net.attach(Task("thief", (TaskAddress(FRONT.id, "10.0.1.66", "fd00:1::66"),), confined=confined))
    until(lambda: arrives(path, (client_address, 7), lab.client_path))
    until(net.flows_settle)
    with (
        udp_socket(path, 2, family) as thief,
        udp_socket(lab.client_path, 2, family) as client,
        udp_socket(lab.node_path, 2, family) as server,
    ):
        thief.bind(("", port))
        client.bind(("", 7000))
        thief.sendto(b"?", (client_address, 7000))
        assert client.recvfrom(1)[1][1] == port
        server.bind(("", port))
        assert net.reconcile() == []
        thief.sendto(b"?", (client_address, 7000))
        assert client.recvfrom(1)[1][1] != port
        client.sendto(b"secret", (node, port))
        assert server.recv(10) == b"secret"
    assert net.reconcile() == []


@pytest.mark.parametrize(
    "ends", [("127.0.0.1", Lab.NODE_ADDRESS, Lab.CLIENT_ADDRESS), ("::1", NODE6, CLIENT6)], ids=["ipv4", "ipv6"]
)
@pytest.mark.parametrize("other", ["host", "network", "nobody"])
def test_a_port_gives_no_right_to_its_number_at_another_address(
    lab: Lab, net: NetworkClient, ends: tuple[str, str, str], other: str
) -> None:
    """A task keeps the source port that its network publishes only if no other server has that number."""
    loopback, node, client_address = ends
    family = family_of(node)
    path = net.attach(Task("thief", (TaskAddress(FRONT.id, "10.0.1.66", "fd00:1::66"),)))
    until(lambda: arrives(path, (client_address, 7), lab.client_path))
    with (
        udp_socket(path, 2, family) as thief,
        udp_socket(lab.client_path, 2, family) as client,
        udp_socket(lab.node_path, 2, family) as server,
    ):
        if other == "host":
            server.bind((node, 5060))
        net.port_patch(replace(port_of("a", 5060), host_ip=loopback))
        if other == "network":
            net.port_patch(replace(port_of("c", 5060), host_ip=node))
        until(net.flows_settle)
        thief.bind(("", 5060))
        client.bind(("", 7000))
        thief.sendto(b"?", (client_address, 7000))
        assert (client.recvfrom(1)[1][1] == 5060) == (other == "nobody")


@pytest.mark.parametrize("peer", [Lab.CLIENT_ADDRESS, CLIENT6], ids=["ipv4", "ipv6"])
def test_publishing_a_port_takes_no_flow_of_another_network(lab: Lab, net: NetworkClient, peer: str) -> None:
    """Any team may publish the task's source port. The task leaves from it only once its own network does."""
    path = net.attach(Task("phone", (TaskAddress(FRONT.id, "10.0.1.66", "fd00:1::66"),)))
    until(lambda: arrives(path, (peer, 7), lab.client_path))
    with udp_socket(path, 2, family_of(peer)) as phone, udp_socket(lab.client_path, 2, family_of(peer)) as server:
        phone.bind(("", 5060))
        server.bind(("", 7000))
        phone.sendto(b"?", (peer, 7000))
        _, source = server.recvfrom(1)
        net.port_patch(port_of("c", 5060))
        until(net.flows_settle)
        server.sendto(b"secret", source)
        assert phone.recv(10) == b"secret"
        net.port_patch(port_of("a", 5060))
        until(net.flows_settle)
        phone.sendto(b"?", (peer, 7000))
        assert server.recvfrom(1)[1][1] == 5060


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_tasks_connect_while_the_highest_ports_are_published(lab: Lab, net: NetworkClient, protocol: str) -> None:
    """A TURN server publishes them. A task that draws one as its source port needs a replacement from elsewhere."""
    path, kind = lab.task_path("a"), socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
    lab.serve(lab.client_path, "outside", 80, kind=protocol)
    until(lambda: arrives(path, (CLIENT6, 7), lab.client_path))
    net.ports_set([replace(port_of("c", number), protocol=protocol, endpoints=()) for number in range(60999, 65536)])
    until(net.flows_settle)
    for peer in (Lab.CLIENT_ADDRESS, CLIENT6):
        with in_network_namespace(path, socket.socket, family_of(peer), kind) as client:
            client.settimeout(2)
            client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # the first connection may still be closing
            client.bind(("", 60999))
            client.connect((peer, 80))
            client.send(b"?")
            assert b"outside" in client.recv(100)
    assert net.reconcile() == []


def test_publishing_a_port_takes_no_flow_that_was_pushed_to_it(lab: Lab, net: NetworkClient) -> None:
    """A task's flow makes the kernel give the host's flow another source port, which a team may publish."""
    peer = (Lab.CLIENT_ADDRESS, 7000)
    until(lambda: arrives(lab.task_path("c"), peer, lab.client_path))
    with (
        udp_socket(lab.client_path, 5) as server,
        udp_socket(lab.task_path("c")) as thief,
        udp_socket(lab.node_path, 2) as host,
    ):
        server.bind(peer)
        for sender in (thief, host):
            sender.bind(("", 40000))
            sender.connect(peer)
            sender.send(b"?")
            _, seen_as = server.recvfrom(1)
        net.port_patch(port_of("c", seen_as[1]))
        until(net.flows_settle)
        server.sendto(b"secret", seen_as)
        assert host.recv(100) == b"secret"

"""Every kind of client gets a reset when its task is gone, without sending anything. The nodes run the firewall."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest
from msgspec.structs import replace

from orch_network import protocol
from orch_network.host.features import can_encrypt
from orch_network.protocol import (
    Endpoint,
    Network,
    Peer,
    PublishedPort,
    Remote,
    RouteTarget,
    Service,
    Task,
    TaskAddress,
)
from support.network.lab import Lab
from support.network.netlab import FRONT, family_of, load_firewall, tool, until
from support.process_state import in_network_namespace

ENTRY, HOME = "203.0.113.1", "203.0.113.2"
SIX = Network("net6", "six", "", "", subnet6="fd00:6::/64", gateway6="fd00:6::1")
NETWORKS = {"ipv4": FRONT, "ipv6": SIX, "encrypted": replace(FRONT, encrypted=True, mtu=1390)}


@pytest.fixture
def other(lab: Lab) -> Iterator[Lab]:
    """Yields a second node. The first node's outside client also gets IPv6."""
    with closing(Lab()) as other:
        lab.link_to(other, ENTRY, HOME)
        for path, address in ((lab.node_path, "2001:db8::1/64"), (lab.client_path, "2001:db8::2/64")):
            tool(path, "ip", "addr", "add", address, "dev", "out0", "nodad")
        for each in (lab, other):
            load_firewall(each.node_path, "203.0.113.0/24")
            each.start()
        yield other


def connect(path: str, address: tuple[str, int]) -> socket.socket:
    return in_network_namespace(path, socket.create_connection, address, 20)


@pytest.mark.parametrize("is_local", [False, True], ids=["remote", "local"])
@pytest.mark.parametrize("network", NETWORKS.values(), ids=NETWORKS)
def test_idle_and_waiting_peers_are_reset(lab: Lab, other: Lab, network: Network, *, is_local: bool) -> None:
    """The peers are tasks, by VIP or by address, HAProxy, outside clients, and the servers that the task has called."""
    if network.encrypted and not can_encrypt():
        pytest.skip("this kernel has no WireGuard (tests/e2e/guest runs these tests on a kernel that does)")
    vip, app, db = ((network.gateway or network.gateway6)[:-1] + number for number in "256")
    home = lab if is_local else other

    def by_family(address: str) -> tuple[str, str]:
        return (address, "") if network.subnet else ("", address)

    empty = Service("db", "db", vip=by_family(vip)[0], vip6=by_family(vip)[1], meshed=True)
    serving = replace(empty, endpoints=(Endpoint("db", 1, by_family(db)[0], address6=by_family(db)[1]),))
    port = PublishedPort("tcp", 8080, network.id, "db", 80, endpoints=(db,))
    with lab.connect() as net, other.connect() as other_net, ExitStack() as sockets:
        net.peers_set([Peer(HOME, other_net.encryption_key())])
        other_net.peers_set([Peer(ENTRY, net.encryption_key())])
        net.network_set(replace(network, vni=4711, underlay=ENTRY))
        other_net.network_set(replace(network, vni=4711, underlay=HOME))
        for client, name, address in ((net, "app", app), (net if is_local else other_net, "db", db)):
            client.attach(Task(name, (TaskAddress(network.id, *by_family(address)),), network.id))
        other_net.service_patch(network.id, Service("app", "app", remotes=(Remote(app, ENTRY),), meshed=True))
        net.service_patch(network.id, serving if is_local else replace(serving, remotes=(Remote(db, HOME),)))
        net.port_patch(port)
        targets = protocol.to_json([RouteTarget("db", 80, network.id, db)])
        (route,) = net.call(protocol.OP_TARGETS_SET, service_id="db", user_id=0, targets=targets)["addresses"]
        route_host, _, route_port = route.rpartition(":")
        ways = {
            "vip": (lab.task_path("app"), (vip, 80)),
            "address": (lab.task_path("app"), (db, 80)),
            "route": (lab.node_path, (route_host.strip("[]"), int(route_port))),
            "published": (lab.client_path, (lab.NODE_ADDRESS if network.subnet else "2001:db8::1", 8080)),
        }

        def listen(path: str) -> socket.socket:
            server = in_network_namespace(path, lambda: socket.create_server(("", 80), family=family_of(db)))
            return sockets.enter_context(server)

        listen(home.task_path("db"))
        app_server = listen(lab.task_path("app"))
        sockets.enter_context(connect(home.task_path("db"), (app, 80)))
        idle = {name: sockets.enter_context(connect(*way)) for name, way in ways.items()}
        waiting = {f"{name}, waiting": sockets.enter_context(connect(*way)) for name, way in ways.items()}
        peers = idle | waiting | {"server": sockets.enter_context(app_server.accept()[0])}
        until(net.flows_settle)

        tool(home.task_path("db"), "ip", "link", "set", "eth0", "down")
        for peer in waiting.values():
            peer.send(b"query")
        net.port_patch(replace(port, endpoints=()))
        net.service_patch(network.id, empty)
        net.detach("db")

        def is_reset(peer: socket.socket) -> bool:
            peer.settimeout(10)
            with pytest.raises((ConnectionResetError, TimeoutError)) as raised:
                peer.recv(1)
            return raised.type is ConnectionResetError

        assert not [name for name, peer in peers.items() if not is_reset(peer)]

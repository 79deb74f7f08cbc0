"""HAProxy's user, and nobody else, reaches tasks through the ports of their routers."""

import ctypes
import json
import os
import socket
from collections.abc import Iterator
from contextlib import suppress

import pytest
from msgspec.structs import replace

from orch_network import protocol
from orch_network.host.features import can_encrypt
from orch_network.protocol import Network, PublishedPort, Remote, RouteTarget, Service, Task, TaskAddress
from support.network.client import NetworkClient
from support.network.lab import Lab
from support.network.netlab import BACK, FRONT, call_echo, family_of, load_firewall, tool, until
from support.process_state import in_network_namespace

PROXY_USER = 4711
ENTRY, HOME = "203.0.113.1", "203.0.113.2"
SIX = Network("net6", "six", "", "", subnet6="fd00:6::/64", gateway6="fd00:6::1")
OTHER_SIX = Network("net7", "seven", "", "", subnet6="fd00:7::/64", gateway6="fd00:7::1")
families = pytest.mark.parametrize("network", [FRONT, SIX], ids=["ipv4", "ipv6"])


def start_task(lab: Lab, net: NetworkClient, network: Network, name: str, number: int = 5) -> RouteTarget:
    address = (network.gateway or network.gateway6)[:-1] + str(number)
    attachment = TaskAddress(network.id, address) if network.subnet else TaskAddress(network.id, "", address)
    net.network_set(network)
    lab.serve(net.attach(Task(name, (attachment,), network.id)), name, 80)
    return RouteTarget(name, 80, network.id, address)


def set_targets(net: NetworkClient, *targets: RouteTarget, service_id: str = "web") -> list[str]:
    fields = {"service_id": service_id, "user_id": PROXY_USER, "targets": protocol.to_json(targets)}
    return list(net.call(protocol.OP_TARGETS_SET, **fields)["addresses"])


def split(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def connect(path: str, address: str, user_id: int = PROXY_USER) -> str:
    """Returns the name of the task that answers a user, or an empty string."""

    def open_socket() -> socket.socket:
        libc = ctypes.CDLL(None)
        libc.setfsuid(user_id)  # Only this thread changes. A socket belongs to its creator's file system user.
        try:
            return socket.socket(family_of(split(address)[0]))
        finally:
            libc.setfsuid(os.geteuid())

    with in_network_namespace(path, open_socket) as client, suppress(OSError):
        client.settimeout(0.3)
        client.connect(split(address))
        client.settimeout(20)
        return str(json.loads(client.recv(2048))["name"])
    return ""


def expect(lab: Lab, address: str, name: str) -> None:
    until(lambda: connect(lab.node_path, address) == name)


@families
def test_only_the_proxy_gets_in(lab: Lab, net: NetworkClient, network: Network) -> None:
    """Root, other users, tasks and machines on the LAN are kept out. The last two also while the table is missing."""
    (address,) = set_targets(net, start_task(lab, net, replace(network, internal=True), "web"))
    start_task(lab, net, replace(network, internal=True), "neighbour", 6)
    start_task(lab, net, BACK if network is FRONT else OTHER_SIX, "stranger")
    for path, own in ((lab.node_path, "2001:db8::1/64"), (lab.client_path, "2001:db8::2/64")):
        tool(path, "ip", "addr", "add", own, "dev", "out0", "nodad")
    tool(
        lab.client_path,
        "ip",
        "route",
        "add",
        split(address)[0],
        "via",
        lab.NODE_ADDRESS if network is FRONT else "2001:db8::1",
    )
    outsiders = (lab.task_path("neighbour"), lab.task_path("stranger"), lab.client_path)
    expect(lab, address, "web")
    assert [connect(lab.node_path, address, user_id) for user_id in (0, 1000)] == ["", ""]
    assert [connect(path, address) for path in outsiders] == ["", "", ""]
    lab.kill()
    tool(lab.node_path, "nft", "flush", "ruleset")
    assert [connect(path, address) for path in outsiders] == ["", "", ""]
    expect(lab, address, "web")


@families
def test_a_published_port_with_the_same_number_is_separate(lab: Lab, net: NetworkClient, network: Network) -> None:
    """Each of the two leads to its own task."""
    (address,) = set_targets(net, start_task(lab, net, network, "web"))
    other, number = start_task(lab, net, network, "other", 6), split(address)[1]
    net.port_patch(PublishedPort("tcp", number, network.id, "other", 80, endpoints=(other.address,)))
    assert call_echo(lab.node_path, "127.0.0.1" if network is FRONT else "::1", number)["name"] == "other"
    expect(lab, address, "web")


@families
def test_targets_survive_restarts_and_flushes(lab: Lab, net: NetworkClient, network: Network) -> None:
    """A target keeps its address when its task is no longer named. Rules come back, and are left alone if intact."""
    (address,) = set_targets(net, start_task(lab, net, network, "web"))
    assert net.reconcile() == []
    lab.kill()
    for path in (lab.node_path, lab.router_path(network.id)):
        tool(path, "nft", "flush", "ruleset")
    lab.start()
    with lab.connect() as restarted:
        expect(lab, address, "web")
        assert set_targets(restarted, RouteTarget("web", 80), RouteTarget("unknown", 80)) == [address, ""]
        saved = lab.root / "saved.nft"
        saved.write_text("flush ruleset\n" + tool(lab.node_path, "nft", "list", "ruleset"))
        for command in (("flush", "ruleset"), ("-f", str(saved))):
            tool(lab.node_path, "nft", *command)
            until(lambda: not connect(lab.node_path, address, 0))
            expect(lab, address, "web")


def test_a_port_is_not_reused(lab: Lab, net: NetworkClient) -> None:
    """An old address leads nowhere: after its removal, a restart, and when another network takes over the uplink."""
    target = start_task(lab, net, FRONT, "web")
    (first,) = set_targets(net, target)
    net.call(protocol.OP_TARGETS_KEEP, ids=[])
    assert not connect(lab.node_path, first)
    lab.kill()
    lab.start()
    with lab.connect() as restarted:
        (second,) = set_targets(restarted, target)
        assert second != first
        restarted.detach("web")
        restarted.network_remove(FRONT.id)
        (third,) = set_targets(restarted, start_task(lab, restarted, BACK, "other"), service_id="other")
        expect(lab, third, "other")
        assert set_targets(restarted, RouteTarget("web", 80)) == [second]
        assert [connect(lab.node_path, address) for address in (first, second)] == ["", ""]
        expect(lab, set_targets(restarted, start_task(lab, restarted, FRONT, "web"))[0], "web")


@pytest.fixture
def home(lab: Lab) -> Iterator[Lab]:
    """Yields a second node. Both run the shipped firewall."""
    second = Lab()
    try:
        lab.link_to(second, ENTRY, HOME)
        for each in (lab, second):
            load_firewall(each.node_path, "203.0.113.0/24")
            each.start()
        yield second
    finally:
        second.close()


@pytest.mark.parametrize(
    "network",
    [replace(FRONT, internal=True), replace(FRONT, isolated=True), SIX, replace(FRONT, encrypted=True, mtu=1390)],
    ids=["internal", "ingress", "ipv6", "encrypted"],
)
def test_a_task_on_another_node_is_reached(lab: Lab, home: Lab, network: Network) -> None:
    """The replies find their way back on every kind of network."""
    if network.encrypted and not can_encrypt():
        pytest.skip("this kernel has no WireGuard (tests/e2e/guest runs these tests on a kernel that does)")
    with lab.connect() as near, home.connect() as far:
        if network.encrypted:
            near.peers_set([protocol.Peer(HOME, far.encryption_key())])
        target = start_task(home, far, replace(network, vni=4711, underlay=HOME), "web")
        far.peers_set([protocol.Peer(ENTRY, near.encryption_key())])
        far.service_patch(network.id, Service("web", "web", meshed=True))
        near.network_set(replace(network, vni=4711, underlay=ENTRY))
        near.service_patch(network.id, Service("web", "web", remotes=(Remote(target.address, HOME),)))
        expect(lab, set_targets(near, target)[0], "web")


def test_a_service_without_targets_leaves_nothing_to_repair(lab: Lab, net: NetworkClient) -> None:
    """No user is let in before the first target, so a restart finds the kernel as it expects."""
    net.network_set(FRONT)
    set_targets(net)
    lab.kill()
    lab.start()
    with lab.connect() as restarted:
        assert restarted.stats()["repairs"] == {}


@pytest.mark.slow
def test_a_trusted_address_passes_to_no_other_network(lab: Lab, net: NetworkClient) -> None:
    """It is reserved before the network exists, and after its removal and a restart, until it is released."""
    lab.serve(lab.node_path, "node", 8099)

    def source(client: NetworkClient, network: Network) -> str:
        client.network_set(network)
        path = client.attach(Task("task", (TaskAddress(network.id, network.gateway[:-1] + "5"),), network.id))
        address = call_echo(path, "192.0.2.1", 8099)["client"]
        client.detach("task")
        client.network_remove(network.id)
        return address

    trusted = net.call(protocol.OP_SOURCES_RESERVE, ids=[FRONT.id])["sources"][FRONT.id]
    assert source(net, BACK) not in trusted
    assert source(net, FRONT) in trusted
    lab.kill()
    lab.start()
    with lab.connect() as restarted:
        assert source(restarted, BACK) not in trusted
        restarted.call(protocol.OP_SOURCES_KEEP, ids=[])
        assert source(restarted, BACK) in trusted

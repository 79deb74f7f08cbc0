"""Encrypted networks between two nodes, checked with packet captures."""

import contextlib
import socket
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from orch_network.errors import Conflict
from orch_network.host.features import can_encrypt
from orch_network.protocol import Peer, Remote, Service
from support.network.client import NetworkClient
from support.network.lab import Lab
from support.network.netlab import FRONT, call_echo, task, tool, udp_socket, until
from support.process_state import in_network_namespace

A, B = "203.0.113.1", "203.0.113.2"
SECRET = "nobody-reads-this"
ENCRYPTED = replace(FRONT, vni=4200, underlay=A, encrypted=True, mtu=1390)


class Pair:
    """Two connected nodes with one task each. The task on the second node is a server."""

    def __init__(self, first: Lab, second: Lab) -> None:
        self.labs = (first, second)
        first.link_to(second, A, B)
        for lab in self.labs:
            lab.start()
        self.clients = (first.connect(), second.connect())

    def exchange_keys(self) -> None:
        """Sends each node the other's public key, as the manager does."""
        first, second = self.clients
        first.peers_set([Peer(B, second.encryption_key())])
        second.peers_set([Peer(A, first.encryption_key())])

    def create_tasks(self) -> None:
        """Creates the network, a task on each node and the routes between them."""
        for client, local, remote, own, other in zip(
            self.clients, (A, B), (B, A), ("10.0.1.5", "10.0.1.6"), ("10.0.1.6", "10.0.1.5"), strict=True
        ):
            client.network_set(replace(ENCRYPTED, underlay=local))
            client.attach(task(f"t{own[-1]}", own))
            client.services_set(ENCRYPTED.id, [Service("s", "s", remotes=(Remote(other, remote),))])
        for port, kind in ((80, "tcp"), (90, "udp")):
            self.labs[1].serve(self.labs[1].task_path("t6"), SECRET, port, kind=kind)

    def server_name(self, timeout_s: float = 20.0) -> str:
        """Connects from the first task to the second and returns the server's name, or "" on failure."""
        with contextlib.suppress(OSError):
            return call_echo(self.labs[0].task_path("t5"), "10.0.1.6", 80, timeout_s)["name"]
        return ""

    @contextlib.contextmanager
    def capture(self) -> Iterator[list[bytes]]:
        """Captures the packets between the nodes in both directions."""
        packets: list[bytes] = []
        tap = in_network_namespace(
            self.labs[0].node_path, socket.socket, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)
        )
        with tap:
            tap.bind(("wire0", 3))
            tap.setblocking(False)  # noqa: FBT003 -- the standard library's signature
            yield packets
            with contextlib.suppress(BlockingIOError):
                while True:
                    packets.append(tap.recv(65_535))


def ports(packets: list[bytes]) -> set[int]:
    """Returns the UDP destination ports of the packets."""
    return {
        int.from_bytes(packet[36:38], "big") for packet in packets if packet[12:14] == b"\x08\x00" and packet[23] == 17
    }


@pytest.fixture
def pair(lab: Lab) -> Iterator[Pair]:
    """Yields two nodes that share an encrypted network. Skips the test if the kernel lacks WireGuard."""
    if not can_encrypt():
        pytest.skip("this kernel does not support WireGuard (tests/e2e/guest runs these tests on a kernel that does)")
    other = Lab()
    try:
        pair = Pair(lab, other)
        try:
            pair.exchange_keys()
            pair.create_tasks()
            yield pair
        finally:
            for client in pair.clients:
                client.close()
    finally:
        other.close()


def test_encrypted_network_requires_wireguard(lab: Lab, net: NetworkClient) -> None:
    """Without WireGuard, creating an encrypted network fails instead of falling back to plaintext."""
    desired = replace(ENCRYPTED, underlay=lab.NODE_ADDRESS)
    if net.encryption_key():
        net.network_set(desired)
        assert "vx0" in tool(lab.router_path(ENCRYPTED.id), "ip", "link")
        return
    with pytest.raises(Conflict, match="no WireGuard"):
        net.network_set(desired)
    assert not net.reconcile()


def test_only_encrypted_packets_are_on_the_wire(pair: Pair) -> None:
    """Tasks can exchange full-size packets, and no plaintext appears between the nodes."""
    with pair.capture() as packets:
        assert until(pair.server_name) == SECRET
        with udp_socket(pair.labs[0].task_path("t5")) as sender:
            sender.setsockopt(socket.IPPROTO_IP, 10, 2)  # do not fragment (IP_MTU_DISCOVER, IP_PMTUDISC_DO)
            sender.connect(("10.0.1.6", 90))
            sender.send(bytes(ENCRYPTED.mtu - 28))
            assert SECRET.encode() in sender.recv(2048)
    assert ports(packets) == {4790}
    assert not any(SECRET.encode() in packet for packet in packets)
    assert all(len(packet) <= 1514 for packet in packets)
    assert not any(client.reconcile() for client in pair.clients)


def test_encryption_fails_closed(pair: Pair) -> None:
    """No packet leaves the node while the WireGuard device is down or the peer is unknown."""
    assert until(pair.server_name) == SECRET
    first = pair.labs[0]
    tool(str(first.root / "netns" / "encryption"), "ip", "link", "set", "wg0", "down")
    with pair.capture() as packets:
        assert pair.server_name(1.0) == ""
    assert not ports(packets)
    pair.clients[0].peers_set([])
    with pair.capture() as packets:
        assert pair.server_name(1.0) == ""
    assert not ports(packets)
    pair.exchange_keys()
    assert until(pair.server_name) == SECRET


def test_a_peer_with_the_wrong_key_is_unreachable(pair: Pair) -> None:
    """No traffic flows to a peer whose key has been replaced with a wrong one."""
    assert until(pair.server_name) == SECRET
    pair.clients[0].peers_set([Peer(B, "ab" * 32)])
    assert pair.server_name(1.0) == ""


def test_plaintext_packets_are_ignored(pair: Pair) -> None:
    """Unencrypted VXLAN packets with the same VNI do not reach the network."""
    assert until(pair.server_name) == SECRET
    first = pair.clients[0]
    first.detach("t5")
    first.network_remove(ENCRYPTED.id)
    first.network_set(replace(ENCRYPTED, encrypted=False))
    first.attach(task("t5", "10.0.1.5"))
    first.services_set(ENCRYPTED.id, [Service("s", "s", remotes=(Remote("10.0.1.6", B),))])
    with pair.capture() as packets:
        assert pair.server_name(1.0) == ""
    assert 4789 in ports(packets)


def test_key_lasts_as_long_as_the_device(pair: Pair) -> None:
    """The key survives kill -9, but a recreated device gets a new key."""
    assert until(pair.server_name) == SECRET
    first = pair.labs[0]
    key = pair.clients[0].encryption_key()
    first.kill()
    assert pair.server_name() == SECRET
    first.start()
    pair.clients[0].close()
    pair.clients = (first.connect(), pair.clients[1])
    assert pair.clients[0].encryption_key() == key
    assert not pair.clients[0].reconcile()
    tool(str(first.root / "netns" / "encryption"), "ip", "link", "delete", "wg0")
    assert "encryption-link" in {repair["kind"] for repair in pair.clients[0].reconcile()}
    assert pair.clients[0].encryption_key() != key
    pair.exchange_keys()
    assert until(pair.server_name) == SECRET

"""The administrators' tasks have CAP_NET_RAW. Crafted packets must stay within the same boundaries as ordinary ones."""

import array
import contextlib
import fcntl
import socket
import struct
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING

import pytest
from msgspec.structs import replace

from orch_network import limits
from orch_network.protocol import Network, Peer, Task, TaskAddress
from support.network.client import NetworkClient
from support.network.netlab import (
    FRONT,
    arrives,
    call_echo,
    family_of,
    ping,
    task,
    tool,
    udp_socket,
    until,
    vxlan_packet,
)
from support.process_state import in_network_namespace

if TYPE_CHECKING:
    from support.network.lab import Lab

PAYLOAD = b"hand-made packet"
ETH_P_ALL, ETH_P_ARP = 0x0003, 0x0806
SOL_PACKET, PACKET_VNET_HDR, SIOCETHTOOL, ETHTOOL_STXCSUM = 263, 15, 0x8946, 0x17
#: SYN and FIN together: connection tracking calls that invalid, so NAT skips it.
INVALID_TCP = struct.pack(">HHIIBBHHH", 4000, 80, 1, 0, 5 << 4, 0x03, 1024, 0, 0)
#: A neighbour advertisement: connection tracking ignores it.
UNTRACKED_ICMPV6 = bytes([136]) + bytes(23)


@contextlib.contextmanager
def capture(namespace: str) -> Iterator[list[bytes]]:
    """Collects the frames with `PAYLOAD` that reach a namespace; the list is filled when the block ends."""
    frames: list[bytes] = []
    tap = in_network_namespace(namespace, socket.socket, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
    with tap:
        yield frames
        tap.settimeout(0.1)
        with contextlib.suppress(TimeoutError):
            while True:
                if PAYLOAD in (frame := tap.recv(2048)):
                    frames.append(frame)


def is_reachable(namespace: str, address: str) -> bool:
    """Returns whether an address replies to a ping. A new link drops packets until the kernel activates it."""
    try:
        return ping(namespace, address, timeout_s=0.2) == address
    except TimeoutError:
        return False


def send_raw(namespace: str, protocol: int, header: bytes, destination: str) -> None:
    """Sends a header and `PAYLOAD` through a raw socket."""
    with in_network_namespace(namespace, socket.socket, family_of(destination), socket.SOCK_RAW, protocol) as raw:
        raw.sendto(header + PAYLOAD, (destination, 0))


@pytest.mark.parametrize("internal", [False, True])
def test_untracked_packets_do_not_leave_their_network(lab: Lab, net: NetworkClient, *, internal: bool) -> None:
    """Packets that belong to no connection never reach the node, and so no other network or host."""
    net.network_set(replace(FRONT, subnet6="fd00:1::/64", gateway6="fd00:1::1", internal=internal))
    sender = net.attach(Task("a", (TaskAddress(FRONT.id, "10.0.1.5", "fd00:1::5"),), FRONT.id))
    until(lambda: is_reachable(sender, FRONT.gateway))
    with capture(lab.node_path) as leaked:
        send_raw(sender, socket.IPPROTO_TCP, INVALID_TCP, lab.CLIENT_ADDRESS)
        send_raw(sender, socket.IPPROTO_ICMP, bytes(8), lab.NODE_ADDRESS)
        send_raw(sender, socket.IPPROTO_TCP, INVALID_TCP, "2001:db8::2")
        send_raw(sender, socket.IPPROTO_ICMPV6, UNTRACKED_ICMPV6, "2001:db8::2")
    assert leaked == []


def test_a_task_cannot_impersonate_another_host(lab: Lab, net: NetworkClient) -> None:
    """Packets with a forged source are dropped, and a forged ARP reply diverts no traffic."""
    net.network_set(FRONT)
    attacker, victim, peer = (net.attach(task(f"t{number}", f"10.0.1.{number}")) for number in (5, 6, 7))
    until(lambda: is_reachable(attacker, "10.0.1.7"))
    with capture(peer) as received:
        for source in ("10.0.1.6", "10.0.1.1", "10.0.2.5", lab.NODE_ADDRESS, "10.0.1.5"):
            header = struct.pack(">B7xBB2x4s4s", 0x45, 64, 253, socket.inet_aton(source), socket.inet_aton("10.0.1.7"))
            send_raw(attacker, socket.IPPROTO_RAW, header, "10.0.1.7")
    # The peer's own ICMP error quotes the payload.
    assert {socket.inet_ntoa(frame[26:30]) for frame in received} - {"10.0.1.7"} == {"10.0.1.5"}

    with in_network_namespace(attacker, socket.socket, socket.AF_PACKET, socket.SOCK_DGRAM) as raw:
        raw.bind(("eth0", ETH_P_ARP))
        claim = raw.getsockname()[4] + socket.inet_aton("10.0.1.6")
        reply = struct.pack(">HHBBH", 1, 0x0800, 6, 4, 2) + claim + claim
        raw.sendto(reply, ("eth0", ETH_P_ARP, 0, 0, limits.GATEWAY_MAC))
    lab.serve(victim, "victim", 80)
    assert call_echo(peer, "10.0.1.6", 80)["name"] == "victim"


def test_a_task_cannot_send_into_another_overlay(lab: Lab, net: NetworkClient) -> None:
    """A task cannot reach any node's overlay port, even after the port changes.

    Firewalls would mistake such packets for traffic from the task's node.
    """
    other = Network("other", "other", "10.0.9.0/24", "10.0.9.1", vni=4711, underlay=lab.NODE_ADDRESS)
    packet = vxlan_packet(other.vni, lab.NODE_ADDRESS, "10.0.9.5", 7, PAYLOAD)
    net.peers_set([Peer(lab.CLIENT_ADDRESS)])
    for port in (limits.VXLAN_PORT, 7789):
        for network in (FRONT, other):
            net.network_set(replace(network, vxlan_port=port))
        attacker, victim = net.attach(task("a", "10.0.1.5")), net.attach(task("v", "10.0.9.5", other))
        for namespace in (attacker, victim):
            until(partial(is_reachable, namespace, lab.CLIENT_ADDRESS))
        with capture(victim) as from_host, udp_socket(lab.client_path) as sender:
            sender.sendto(packet, (lab.NODE_ADDRESS, port))
        assert from_host, "the packet must be valid"
        with capture(victim) as injected, capture(lab.client_path) as forwarded, udp_socket(attacker) as sender:
            for address in (lab.NODE_ADDRESS, lab.CLIENT_ADDRESS):
                sender.sendto(packet, (address, port))
        assert (len(injected), len(forwarded)) == (0, 0)


def checksum(data: bytes) -> int:
    """Returns the Internet checksum (RFC 1071) of an even number of bytes."""
    return -int.from_bytes(data, "big") % 0xFFFF


def complete_checksums_on(namespace: str, link: bytes) -> None:
    """Makes a virtual link write the checksums that senders leave to it, as a network card does."""
    turn_off = array.array("I", [ETHTOOL_STXCSUM, 0])
    with udp_socket(namespace) as control:
        fcntl.ioctl(control, SIOCETHTOOL, struct.pack("16sP16x", link, turn_off.buffer_info()[0]))


def send_with_late_port(namespace: str, source: str, destination: str, port: int, data: bytes) -> None:
    """Sends a datagram whose destination port becomes `port` when the network card writes a checksum over it."""
    rest = struct.pack(">HH", 8 + len(data), 0) + data
    disguise = checksum(struct.pack(">HH", 40_000, port) + rest)
    datagram = struct.pack(">HH", 40_000, disguise) + rest
    start = struct.pack(">BxH4xBB", 0x45, 20 + len(datagram), 64, socket.IPPROTO_UDP)
    addresses = socket.inet_aton(source) + socket.inet_aton(destination)
    with in_network_namespace(namespace, socket.socket, socket.AF_PACKET, socket.SOCK_RAW) as raw:
        raw.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
        raw.bind(("eth0", 0))
        ethernet = limits.GATEWAY_MAC + raw.getsockname()[4] + b"\x08\0"
        headers = ethernet + start + checksum(start + addresses).to_bytes(2, "big") + addresses
        needs_checksum = struct.pack("=B5xHH", 1, len(headers), 2)  # struct virtio_net_hdr
        raw.send(needs_checksum + headers + datagram)


@pytest.mark.slow
def test_checksum_offload_opens_no_overlay(lab: Lab, net: NetworkClient) -> None:
    """A task can change a datagram's port after every rule has seen it, so no VXLAN packet may leave for any port.

    Linux 7.3 puts the checksum in its proper place, and leaves the port alone. The test therefore captures all ports.
    """
    net.network_set(FRONT)
    attacker = net.attach(task("a", "10.0.1.5"))
    until(lambda: is_reachable(attacker, lab.CLIENT_ADDRESS))
    complete_checksums_on(lab.node_path, b"out0")
    with capture(lab.client_path) as frames:
        for data in (vxlan_packet(4711, lab.CLIENT_ADDRESS, "10.0.9.5", 7, PAYLOAD), PAYLOAD):
            send_with_late_port(attacker, "10.0.1.5", lab.CLIENT_ADDRESS, limits.VXLAN_PORT, data)
    assert [frame[42:] for frame in frames if frame[23] == socket.IPPROTO_UDP] == [PAYLOAD]


@pytest.mark.slow
def test_no_ipv6_extension_header_leaves_its_network(lab: Lab, net: NetworkClient) -> None:
    """Connection tracking would find ports behind it that the rules do not see. Large datagrams still leave."""
    outside = "2001:db8::2"
    for path, address in ((lab.node_path, "2001:db8::1"), (lab.client_path, outside)):
        tool(path, "ip", "address", "add", f"{address}/64", "dev", "out0", "nodad")
    net.network_set(replace(FRONT, subnet6="fd00:1::/64", gateway6="fd00:1::1"))
    sender = net.attach(Task("a", (TaskAddress(FRONT.id, "10.0.1.5", "fd00:1::5"),), FRONT.id))
    until(lambda: arrives(sender, (outside, 7), lab.client_path))
    extension = bytes((socket.IPPROTO_UDP, 0, 1, 4, 0, 0, 0, 0))
    datagram = struct.pack(">4H", limits.VXLAN_PORT, 7, 8 + len(PAYLOAD), 0)
    with capture(lab.node_path) as leaked:
        for kind in (socket.IPPROTO_AH, socket.IPPROTO_DSTOPTS, socket.IPPROTO_ROUTING):
            send_raw(sender, kind, extension + datagram, outside)
    assert leaked == []
    with udp_socket(sender, 5, socket.AF_INET6) as client, udp_socket(lab.client_path, 5, socket.AF_INET6) as server:
        server.bind(("", 7))
        client.sendto(bytes(4000), (outside, 7))
        assert server.recv(5000) == bytes(4000)


@pytest.mark.slow
def test_no_vxlan_leaves_as_another_protocol(lab: Lab, net: NetworkClient) -> None:
    """With AF_XDP, the late checksum can turn IPv6's next header into UDP or a fragment."""
    outside = "2001:db8::2"
    net.network_set(replace(FRONT, subnet6="fd00:1::/64", gateway6="fd00:1::1"))
    sender = net.attach(Task("a", (TaskAddress(FRONT.id, "10.0.1.5", "fd00:1::5"),), FRONT.id))
    until(lambda: is_reachable(sender, "fd6f:7263:6801::1"))
    udp = struct.pack(">4H", 4000, limits.VXLAN_PORT, 100, 0)
    first_fragment = struct.pack(">BxHI", socket.IPPROTO_UDP, 1, 99)
    with capture(lab.node_path) as leaked:
        for protocol in (socket.IPPROTO_ESP, socket.IPPROTO_NONE, 253):
            for header in (udp + vxlan_packet(4711, outside, "10.0.9.5", 7), first_fragment + udp):
                send_raw(sender, protocol, header, outside)
    assert len(leaked) == 0
    with capture(lab.node_path) as harmless:
        send_raw(sender, 253, udp, outside)
    assert harmless

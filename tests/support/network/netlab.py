"""Helpers for network tests: namespaces, small servers, clients and polling."""

import contextlib
import json
import os
import re
import select
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
lazy import dnslib  # slow to import

from orch_network.addresses import IPV4, format_address, mac_of, parse_address
from orch_network.kernel.conntrack import tracked_addresses
from orch_network.kernel.netlink import NETLINK_NETFILTER, NETLINK_ROUTE, NetlinkSocket
from orch_network.kernel.sublinks import supports_link_type
from orch_network.protocol import Endpoint, Network, Service, Task, TaskAddress
from support.paths import ROOT
from support.process_state import in_network_namespace

POLL_S = 0.02
FIREWALL = str(ROOT / "deploy/firewall.nft")
_LIMIT_S = 20.0


def namespace_name(mark: str) -> str:
    """Returns the name of a test namespace."""
    return f"orch-net-test-{mark}"


def until[T](attempt: Callable[[], T | None], limit_s: float = _LIMIT_S) -> T:
    """Polls ``attempt`` and returns its first true value, or fails at the deadline."""
    deadline = time.monotonic() + limit_s
    while True:
        value = attempt()
        if value:
            return value
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(POLL_S)


class EchoServer:
    """A dual-stack TCP or UDP server that responds with its name and the client's address as JSON."""

    def __init__(self, path: str, name: str, port: int, kind: str = "tcp") -> None:
        self._name = name
        self._tcp = kind == "tcp"
        socket_type = socket.SOCK_STREAM if self._tcp else socket.SOCK_DGRAM
        self._socket = in_network_namespace(path, socket.socket, socket.AF_INET6, socket_type)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        self._socket.bind(("::", port))
        if self._tcp:
            self._socket.listen(64)
        self._stop_read, self._stop_write = os.pipe()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while True:
            ready, _, _ = select.select([self._socket, self._stop_read], [], [])
            if self._stop_read in ready:
                return
            if self._tcp:
                peer, (address, *_) = self._socket.accept()
                with peer, contextlib.suppress(OSError):
                    peer.sendall(self._answer(address))
            else:
                _data, client = self._socket.recvfrom(2048)
                self._socket.sendto(self._answer(client[0]), client)

    def _answer(self, address: str) -> bytes:
        return json.dumps({"name": self._name, "client": address.removeprefix("::ffff:")}).encode()

    def close(self) -> None:
        """Stops the server if it is running."""
        if self._socket.fileno() < 0:
            return
        os.write(self._stop_write, b"x")
        self._thread.join()
        self._socket.close()
        os.close(self._stop_read)
        os.close(self._stop_write)


def family_of(address: str) -> socket.AddressFamily:
    """Returns the family of an address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def call_echo(path: str, address: str, port: int, timeout_s: float = _LIMIT_S) -> dict[str, str]:
    """Connects from a namespace over TCP and returns the echo server's response, or raises OSError."""
    client = in_network_namespace(path, socket.socket, family_of(address))
    with client:
        client.settimeout(timeout_s)
        client.connect((address, port))
        data = b""
        while chunk := client.recv(2048):
            data += chunk
    answer: dict[str, str] = json.loads(data)
    return answer


def ping(path: str, address: str, timeout_s: float = _LIMIT_S) -> str:
    """Sends an unprivileged ping and returns the source address of the reply, or raises TimeoutError."""
    family = family_of(address)
    protocol, request = (socket.IPPROTO_ICMP, 8) if family == socket.AF_INET else (socket.IPPROTO_ICMPV6, 128)
    client = in_network_namespace(path, socket.socket, family, socket.SOCK_DGRAM, protocol)
    with client:
        client.settimeout(timeout_s)
        client.sendto(struct.pack(">BBHHH", request, 0, 0, 0, 1), (address, 0))
        _, (source, *_) = client.recvfrom(2048)
        return str(source)


def udp_socket(path: str, timeout_s: float = _LIMIT_S, family: int = socket.AF_INET) -> socket.socket:
    """Opens a UDP socket in a namespace."""
    client = in_network_namespace(path, socket.socket, family, socket.SOCK_DGRAM)
    client.settimeout(timeout_s)
    return client


def resolve(path: str, name: str, kind: int = 1, *, tcp: bool = False) -> Any:
    """Queries 127.0.0.11 from a namespace and returns the response, parsed by dnslib."""
    question = dnslib.DNSRecord(q=dnslib.DNSQuestion(name, kind))
    client = in_network_namespace(path, socket.socket, socket.AF_INET, socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM)
    with client:
        client.settimeout(_LIMIT_S)
        client.connect(("127.0.0.11", 53))
        packed = question.pack()
        if tcp:
            client.sendall(len(packed).to_bytes(2, "big") + packed)
            data = client.recv(65_537)
            while len(data) < 2 or len(data) < 2 + int.from_bytes(data[:2], "big"):
                data += client.recv(65_537)
            data = data[2:]
        else:
            client.send(packed)
            data = client.recv(65_535)
    answer = dnslib.DNSRecord.parse(data)
    assert answer.header.id == question.header.id
    return answer


def addresses(answer: Any) -> list[str]:
    """Returns the sorted addresses in a DNS response."""
    return sorted(str(record.rdata) for record in answer.rr)


def tracked(path: str) -> set[str]:
    """Returns the client and server addresses in a namespace's conntrack entries."""
    link = in_network_namespace(path, NetlinkSocket, NETLINK_NETFILTER)
    try:
        return {format_address(address) for address in tracked_addresses(link, IPV4)}
    finally:
        link.close()


def require_link_type(kind: str) -> None:
    """Skips the test if the kernel does not support a link type such as macvlan or vlan."""
    link = NetlinkSocket(NETLINK_ROUTE)
    try:
        if not supports_link_type(link, kind):
            pytest.skip(f"this kernel does not support {kind} (tests/e2e/guest runs these tests on a kernel that does)")
    finally:
        link.close()


def tool(path: str, *argv: str) -> str:
    """Runs a program in a namespace and returns its output."""
    return subprocess.run(["nsenter", f"--net={path}", "--", *argv], check=True, capture_output=True, text=True).stdout


FRONT = Network("net1", "front", "10.0.1.0/24", "10.0.1.1", mtu=1450)
BACK = Network("net2", "back", "10.0.2.0/24", "10.0.2.1", mtu=1450)


def task(task_id: str, address: str, network: Network = FRONT) -> Task:
    """Returns a task with one network."""
    return Task(task_id, (TaskAddress(network.id, address),), network.id)


def service(name: str, vip: str, *members: tuple[str, str], aliases: tuple[str, ...] = ()) -> Service:
    """Returns a service with (task ID, address) endpoints in slots 1, 2 and so on."""
    endpoints = tuple(
        Endpoint(task_id, slot, address, (f"host-{task_id}",)) for slot, (task_id, address) in enumerate(members, 1)
    )
    return Service(f"id-{name}", name, aliases, vip, endpoints)


def route_loopback(path: str, gateway: str) -> None:
    """Makes a namespace send its packets for 127.0.0.0/8 to a gateway, as an attacker would."""
    script = "ip address flush dev lo; echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet"
    tool(path, "sh", "-ec", f"{script}; ip route add 127.0.0.0/8 via {gateway}")


def arrives(sender: str, target: tuple[str, int], receiver: str, *, source: str = "") -> str:
    """Sends a datagram. Returns its source as the same port of `receiver` sees it, or "" if it does not arrive."""
    family = family_of(target[0])
    with udp_socket(receiver, 0.1, family) as server, udp_socket(sender, family=family) as client:
        server.bind(("", target[1]))
        client.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)  # allows any source
        client.bind((source, 0))
        client.sendto(b"?", target)
        with contextlib.suppress(TimeoutError):
            return str(server.recvfrom(1)[1][0])
    return ""


def load_firewall(path: str, nodes: str) -> None:
    """Loads the shipped firewall with the IPv4 subnet of the nodes."""
    rules = re.sub(r"(?m)^define NODES4 = .*", f"define NODES4 = {nodes}", Path(FIREWALL).read_text())
    subprocess.run(["nsenter", f"--net={path}", "nft", "-f", "-"], input=rules, text=True, check=True)


def vxlan_packet(vni: int, node: str, target: str, port: int, data: bytes = b"?") -> bytes:
    """Returns a VXLAN packet with a datagram for a task on a node, from another address in the task's subnet."""
    destination = socket.inet_aton(target)
    source = destination[:3] + b"\xfa"
    datagram = struct.pack(">4H", port, port, 8 + len(data), 0) + data
    start = struct.pack(">BBHHHBB", 0x45, 0, 20 + len(datagram), 0, 0, 64, socket.IPPROTO_UDP)
    checksum: int = -sum(struct.unpack(">9H", start + source + destination)) % 0xFFFF
    ethernet = mac_of(parse_address(node, "node")) + mac_of(source) + b"\x08\0"
    header = start + checksum.to_bytes(2, "big") + source + destination
    return struct.pack(">B3xI", 8, vni << 8) + ethernet + header + datagram

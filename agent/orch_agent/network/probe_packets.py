"""Probes network paths with ICMP, UDP, TCP and DNS packets.

All functions block, by default for about a second, and are meant to run in threads. A socket belongs to the network
namespace of the thread that created it.
"""

import contextlib
import math
import os
import select
import socket
import struct
import time
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import compress
from typing import Final

from orch_network.addresses import internet_checksum
from orch_network.dns import message as dns

_INTERVAL_S: Final = 0.2
_TRIES: Final = 5
_IP_MTU_DISCOVER, _PROBE_MTU = 10, 3  # linux/in.h: do not fragment, and ignore the cached path MTU
_IPV6_MTU_DISCOVER, _IPV6_DONTFRAG = 23, 62  # linux/in6.h
_IP_HEADER, _ICMP_HEADER, _UDP_HEADER, _TCP_HEADER = 20, 8, 8, 20
_ECHO: Final = struct.Struct(">BBHHH")
_KEY: Final = struct.Struct(">8sH")
#: Common MTUs to try if the largest size fails: tunnels, PPPoE and jumbo frames.
_COMMON_MTUS: Final = (
    576, 1024, 1280, 1340, 1380, 1400, 1420, 1440, 1450, 1460, 1472, 1480, 1492, 1500, 4000, 8000, 9000,
)  # fmt: skip
#: Many interfaces accept packets that exceed their MTU by this much, the size of a VLAN tag.
_VLAN_TAG_BYTES: Final = 4
#: The number of sizes to try between the largest common MTU that works and the next one.
_STEPS: Final = 16
SMALL_BYTES: Final = 96
STREAM_BYTES: Final = 64 * 1024
_MAX_CONCURRENT_STREAMS: Final = 64
#: The largest TCP segment size that the kernel lets a socket ask for.
_MAX_MSS: Final = 32_767


@dataclass(frozen=True, slots=True)
class _Icmp:
    """The socket options and ICMP message types for one address family."""

    family: socket.AddressFamily
    protocol: int
    options: tuple[tuple[int, int, int], ...]
    ip_header_bytes: int
    request: int
    reply: int


_ICMP4: Final = _Icmp(
    family=socket.AF_INET,
    protocol=socket.IPPROTO_ICMP,
    options=((socket.IPPROTO_IP, _IP_MTU_DISCOVER, _PROBE_MTU),),
    ip_header_bytes=_IP_HEADER,
    request=8,
    reply=0,
)
_ICMP6: Final = _Icmp(
    family=socket.AF_INET6,
    protocol=socket.IPPROTO_ICMPV6,
    options=((socket.IPPROTO_IPV6, _IPV6_MTU_DISCOVER, _PROBE_MTU), (socket.IPPROTO_IPV6, _IPV6_DONTFRAG, 1)),
    ip_header_bytes=40,
    request=128,
    reply=129,
)


@dataclass(frozen=True, slots=True)
class Packet:
    """A probe's destination and its size, including the IP header."""

    address: str
    size_bytes: int


def _exchange(
    sock: socket.socket,
    packets: Collection[Packet],
    write: Callable[[int, Packet], tuple[bytes, tuple[str, int]]],
    read: Callable[[bytes], int | None],
    tries: int,
) -> set[Packet]:
    """Sends each packet up to ``tries`` times, and returns the packets that got a reply.

    `write` builds the data and address for a packet and its index. `read` returns the index that a reply refers to, or
    None for an unrelated reply.
    """
    waiting = dict(enumerate(packets))
    answered: set[Packet] = set()
    replies = select.poll()  # select() refuses descriptors from 1024 on
    replies.register(sock, select.POLLIN)
    for _ in range(tries):
        if not waiting:
            break
        for key, packet in waiting.items():
            # An oversized or unroutable packet counts as unanswered.
            with contextlib.suppress(OSError):
                sock.sendto(*write(key, packet))
        deadline = time.monotonic() + _INTERVAL_S
        while waiting:
            left_s = deadline - time.monotonic()
            if left_s <= 0 or not replies.poll(left_s * 1000):
                break
            with contextlib.suppress(OSError):
                found = read(sock.recv(65_535))
                if found in waiting:
                    answered.add(waiting.pop(found))
    return answered


def ping(packets: Collection[Packet], *, tries: int = _TRIES) -> set[Packet]:
    """Sends ICMP echo requests without fragmentation and returns those that got a reply."""
    answered: set[Packet] = set()
    ipv4 = [packet for packet in packets if ":" not in packet.address]
    ipv6 = [packet for packet in packets if ":" in packet.address]
    for icmp, of_family in ((_ICMP4, ipv4), (_ICMP6, ipv6)):
        if not of_family:
            continue
        # If the host lacks an address family, its packets count as unanswered.
        with contextlib.suppress(OSError):
            answered |= _ping(icmp, of_family, tries)
    return answered


def _ping(icmp: _Icmp, packets: Collection[Packet], tries: int) -> set[Packet]:
    token = int.from_bytes(os.urandom(2), "big")

    def write(key: int, packet: Packet) -> tuple[bytes, tuple[str, int]]:
        data = bytes(max(packet.size_bytes - icmp.ip_header_bytes - _ICMP_HEADER, 0))
        # For IPv6, the kernel computes the checksum.
        head = _ECHO.pack(icmp.request, 0, 0, token, key)
        return _ECHO.pack(icmp.request, 0, internet_checksum(head), token, key) + data, (packet.address, 0)

    def read(data: bytes) -> int | None:
        # An IPv4 reply includes its IP header.
        start = (data[0] & 15) * 4 if icmp is _ICMP4 else 0
        if len(data) < start + _ICMP_HEADER:
            return None
        kind, _code, _sum, number, key = _ECHO.unpack_from(data, start)
        return int(key) if (kind, number) == (icmp.reply, token) else None

    with socket.socket(icmp.family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, icmp.protocol) as sock:
        for level, option, value in icmp.options:
            sock.setsockopt(level, option, value)
        return _exchange(sock, packets, write, read, tries)


def path_mtu(addresses: Iterable[str], largest_bytes: int) -> dict[str, int]:
    """Measures the path MTU to hosts with pings of various sizes, and returns it for each host that replies.

    Args:
        addresses: the hosts to probe.
        largest_bytes: the local interface's MTU, including the IP header.
    """
    targets = list(addresses)
    # The small packet distinguishes a path with a low MTU from a host that does not reply at all.
    first = ping([Packet(address, size) for address in targets for size in (SMALL_BYTES, largest_bytes)])
    found = {packet.address: SMALL_BYTES for packet in first}
    found |= {packet.address: packet.size_bytes for packet in first if packet.size_bytes == largest_bytes}
    narrow = [address for address, size in found.items() if size < largest_bytes]
    if narrow:
        sizes = [size for size in _COMMON_MTUS if size < largest_bytes]
        bounds = [*sizes, largest_bytes]
        for packet in ping([Packet(address, size) for address in narrow for size in sizes], tries=2):
            found[packet.address] = max(found[packet.address], packet.size_bytes)
        finer = [Packet(target, size) for target in narrow for size in _between(found[target], bounds)]
        for packet in ping(finer, tries=2):
            found[packet.address] = max(found[packet.address], packet.size_bytes - _VLAN_TAG_BYTES)
    return found


def _between(passing: int, bounds: Sequence[int]) -> range:
    """Returns the packet sizes to probe between `passing`, which is known to work, and the next larger bound.

    The range is empty if only the smallest probe has got through.
    """
    if passing <= SMALL_BYTES:
        return range(0)
    above = min((size for size in bounds if size > passing), default=passing)
    step_words = max(math.ceil((above - passing) / _STEPS / 4), 1)
    step = 4 * step_words
    return range(passing + step, above, step)


def echo(packets: Collection[Packet], port: int, timeout_s: float) -> set[Packet]:
    """Sends unfragmented UDP packets of one IP version to an echo ``port``, and returns those that come back."""
    ip = _ICMP6 if any(":" in packet.address for packet in packets) else _ICMP4
    token = os.urandom(8)

    def write(key: int, packet: Packet) -> tuple[bytes, tuple[str, int]]:
        data = _KEY.pack(token, key)
        return data.ljust(packet.size_bytes - ip.ip_header_bytes - _UDP_HEADER, b"\0"), (packet.address, port)

    def read(data: bytes) -> int | None:
        if len(data) < _KEY.size:
            return None
        return int.from_bytes(data[8:10], "big") if data.startswith(token) else None

    with socket.socket(ip.family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
        for level, option, value in ip.options:
            sock.setsockopt(level, option, value)
        return _exchange(sock, packets, write, read, math.ceil(timeout_s / _INTERVAL_S))


def streams(mtus: Mapping[str, int], port: int, timeout_s: float) -> set[str]:
    """Tests TCP by sending ``STREAM_BYTES`` to a port, and returns the addresses that reply with the right checksum.

    ``mtus`` has the IPv4 addresses to test, each with the size of the largest packet to send to it.
    """
    if not mtus:
        return set()
    with ThreadPoolExecutor(min(len(mtus), _MAX_CONCURRENT_STREAMS)) as threads:
        return set(compress(mtus, threads.map(lambda address: _stream(address, mtus[address], port, timeout_s), mtus)))


def _stream(address: str, mtu: int, port: int, timeout_s: float) -> bool:
    data = os.urandom(STREAM_BYTES)
    try:
        with socket.socket() as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, min(mtu - _IP_HEADER - _TCP_HEADER, _MAX_MSS))
            connection.settimeout(timeout_s)
            connection.connect((address, port))
            connection.sendall(data)
            return connection.recv(4, socket.MSG_WAITALL) == zlib.crc32(data).to_bytes(4, "big")
    except OSError:
        return False


def resolve(server: str, name: str) -> tuple[int, int] | None:
    """Queries a DNS server for a name's A records.

    Returns:
        The response code and the number of answers, or None if the server does not respond.
    """
    number = int.from_bytes(os.urandom(2), "big")
    question = dns.encode_name(name) + struct.pack(">HH", dns.TYPE_A, dns.CLASS_IN)
    query = struct.pack(">HHHHHH", number, 0x0100, 1, 0, 0, 0) + question  # recursion desired, one question
    family = socket.AF_INET6 if ":" in server else socket.AF_INET
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
        # This also reads the zone of a link-local address, as in fe80::1%eth0.
        *_, address = socket.getaddrinfo(server, 53, family, flags=socket.AI_NUMERICHOST)[0]
        sock.settimeout(0.6)
        for _ in range(2):
            with contextlib.suppress(OSError):
                sock.connect(address)
                sock.send(query)
                response = sock.recv(65_535)
                if dns.answers_query(response, number, question):
                    return dns.rcode_of(response), int.from_bytes(response[6:8], "big")
    return None

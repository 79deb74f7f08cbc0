"""Parses and formats IP addresses and subnets, and derives MAC addresses from IP addresses.

Addresses are kept as packed bytes, which avoids the memory cost of the ``ipaddress`` module. The length of an address,
4 or 16 bytes, determines its family.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b
from itertools import repeat

from orch_network.errors import InvalidRequest


@dataclass(frozen=True, slots=True)
class Family:
    """An address family, IPv4 or IPv6.

    ``number`` is both the AF_* constant for sockets and routes, and the NFPROTO_* constant for nftables.
    ``any_address`` is the packed wildcard address, 0.0.0.0 or ::.
    """

    number: int
    size_bytes: int
    name: str
    any_address: bytes

    @property
    def bits(self) -> int:
        """The length of an address in bits, which is also the prefix length of a host route: 32 or 128."""
        return 8 * self.size_bytes

    @property
    def header_bytes(self) -> int:
        """The size of the IP header."""
        return 20 if self.size_bytes == 4 else 40

    def pick(self, ipv4: str, ipv6: str) -> str:
        """Returns ``ipv4`` if this family is IPv4, and otherwise ``ipv6``."""
        return ipv4 if self.size_bytes == 4 else ipv6


IPV4 = Family(2, 4, "IPv4", bytes(4))
IPV6 = Family(10, 16, "IPv6", bytes(16))
_EXAMPLES = {IPV4: "10.0.1.5", IPV6: "fd00:1::5"}
#: For each family: the shortest and the longest prefix length allowed, and an example for error messages.
_SUBNETS = {IPV4: (8, 30, "10.0.1.0/24"), IPV6: (16, 126, "fd00:1::/64")}


def family_of(address: bytes) -> Family:
    """Returns the family of a packed address."""
    return IPV4 if len(address) == 4 else IPV6


# Packed addresses are cached to save memory: all tables that contain an address then share one bytes object.
_pack = lru_cache(maxsize=16_384)(socket.inet_pton)


def parse_address(text: str, description: str, family: Family | None = None) -> bytes:
    """Parses the text form of an IP address, and returns the address as packed bytes.

    If ``family`` is given, the address must belong to that family. Otherwise both IPv4 and IPv6 are accepted.

    Raises:
        InvalidRequest: The address is malformed. The message starts with ``description``.
    """
    found = family or (IPV6 if ":" in text else IPV4)
    try:
        return _pack(found.number, text)
    except (OSError, ValueError, TypeError) as failure:
        raise InvalidRequest(
            f"{description}: {text!r} is not an {found.name} address; write it as {_EXAMPLES[found]}"
        ) from failure


def pack_addresses(texts: Iterable[str], family: Family) -> Iterator[bytes]:
    """Converts IP addresses from text to packed bytes in bulk. The addresses must already have been validated."""
    return map(_pack, repeat(family.number), texts)


def format_address(packed: bytes) -> str:
    """Returns the text form of a packed address."""
    return socket.inet_ntop(socket.AF_INET if len(packed) == 4 else socket.AF_INET6, packed)


@dataclass(frozen=True, slots=True)
class Subnet:
    """An IPv4 or IPv6 subnet. ``network`` is the packed network address, whose host bits are all zero."""

    network: bytes
    prefix_length: int

    def __contains__(self, address: bytes) -> bool:
        if len(address) != len(self.network):
            return False
        shift = 8 * len(address) - self.prefix_length
        return int.from_bytes(address, "big") >> shift == int.from_bytes(self.network, "big") >> shift

    def overlaps(self, other: Subnet) -> bool:
        """Returns whether the two subnets share an address."""
        return self.network in other or other.network in self


def parse_subnet(text: str, description: str, family: Family = IPV4) -> Subnet:
    """Parses a subnet in CIDR notation, such as 10.0.1.0/24.

    Raises:
        InvalidRequest: The text is malformed, has host bits set, or has a prefix length outside 8 to 30 (for IPv6, 16
            to 126). The message starts with ``description``.
    """
    low, high, example = _SUBNETS[family]
    address, _, length_text = text.partition("/")
    if not length_text.isdecimal() or not low <= int(length_text) <= high:
        raise InvalidRequest(
            f"{description}: {text!r} is not an {family.name} subnet of prefix length {low} to {high}; "
            f"write it as {example}"
        )
    subnet = Subnet(parse_address(address, description, family), int(length_text))
    host_bits = family.bits - subnet.prefix_length
    if int.from_bytes(subnet.network, "big") & ((1 << host_bits) - 1):
        raise InvalidRequest(f"{description}: {text!r} has host bits set; use the network address")
    return subnet


def merge_subnets(subnets: Iterable[Subnet]) -> frozenset[Subnet]:
    """Returns the fewest subnets that have exactly the same addresses as the given ones (route aggregation).

    No result has a shorter prefix than `parse_subnet` accepts, so none can take the place of a default route.
    """
    merged: list[Subnet] = []
    for subnet in sorted(subnets, key=lambda each: (len(each.network), each.network, each.prefix_length)):
        if merged and subnet.network in merged[-1]:
            continue
        merged.append(subnet)
        while len(merged) > 1 and _are_halves(merged[-2], merged[-1]):
            merged[-2:] = [Subnet(merged[-2].network, merged[-2].prefix_length - 1)]
    return frozenset(merged)


def _are_halves(lower: Subnet, upper: Subnet) -> bool:
    """Returns whether two different subnets together make up one valid subnet."""
    shortest, _, _ = _SUBNETS[family_of(lower.network)]
    whole = Subnet(lower.network, lower.prefix_length - 1)
    return lower.prefix_length == upper.prefix_length > shortest and upper.network in whole


def mac_prefix(family: Family) -> bytes:
    """Returns the leading bytes of every MAC address that `mac_of` derives from an IP address of this family."""
    return b"\x02\x42" if family is IPV4 else b"\x06"


def mac_of(address: bytes) -> bytes:
    """Derives a locally administered MAC address from an IP address.

    Every node can compute the MAC, so it never has to be learned from traffic. IPv6 addresses are hashed to 40 bits,
    which is enough to distinguish the nodes of a cluster.
    """
    family = family_of(address)
    return mac_prefix(family) + (address if family is IPV4 else blake2b(address, digest_size=5).digest())


def short_digest(data: bytes, size_bytes: int) -> str:
    """Returns a BLAKE2b hash of ``size_bytes`` bytes in hexadecimal, for use in link names and nftables comments."""
    return blake2b(data, digest_size=size_bytes).hexdigest()


def internet_checksum(data: bytes) -> int:
    """Returns the internet checksum (RFC 1071) of an even number of bytes. Trailing zeros do not affect it."""
    total: int = sum(struct.unpack(f">{len(data) // 2}H", data))
    total = (total & 0xFFFF) + (total >> 16)
    return ~(total + (total >> 16)) & 0xFFFF

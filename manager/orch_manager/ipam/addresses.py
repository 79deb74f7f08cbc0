"""IP address management (IPAM): chooses and validates subnets, and tracks which of their addresses are in use.

This state is kept in memory, and can be rebuilt from the store at any time.
"""

import ipaddress
import socket
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import override

from orch_model.network.host_routes import Subnet
from orch_proto.types_pb2 import IpamPool

Address = ipaddress.IPv4Address | ipaddress.IPv6Address

#: Allowed prefix lengths of user-defined subnets, by IP version. The smallest subnet still fits a few tasks.
_PREFIX_LENGTHS = {4: (8, 29), 6: (16, 125)}


DEFAULT_ADVICE = "check the networks with orch network ls"


class AllocationError(Exception):
    """A subnet or address cannot be allocated. `advice` tells the user what to do."""

    def __init__(self, why: str, advice: str = DEFAULT_ADVICE) -> None:
        super().__init__(why)
        self.advice = advice


@lru_cache(maxsize=8192)
def host_subnet(address: str) -> Subnet | None:
    """Returns an IP address as a /32 or /128 subnet, or None if the address is invalid.

    The result is cached, because every new subnet is checked against the addresses of all nodes.
    """
    try:
        return ipaddress.ip_network(ipaddress.ip_address(address))
    except ValueError:
        return None


def _parsed(address: str) -> tuple[int, int]:
    """Parses an IP address, with or without a prefix length, into (IP version, address as an integer)."""
    version, family = (6, socket.AF_INET6) if ":" in address else (4, socket.AF_INET)
    return version, int.from_bytes(socket.inet_pton(family, address.partition("/")[0]))


def choose_subnet(
    pools: Sequence[str], prefix_length: int, used: Iterable[Subnet], avoid: Iterable[str] = ()
) -> Subnet:
    """Returns the first free subnet in the pools.

    Args:
        pools: CIDR blocks of one address family, such as "10.0.0.0/8".
        prefix_length: the size of the subnet.
        used: subnets that the result must not overlap.
        avoid: host addresses that must stay reachable.

    Raises:
        AllocationError: every subnet is taken.
    """
    taken: list[Subnet] = [*used, *(subnet for subnet in map(host_subnet, avoid) if subnet)]
    taken.sort(key=lambda network: int(network.network_address))
    for pool in pools:
        block = ipaddress.ip_network(pool)
        size = 1 << (block.max_prefixlen - prefix_length)
        position = int(block.network_address)
        for network in taken:
            if network.version == block.version and int(network.network_address) < position + size:
                # Skip to the first aligned block after this network.
                position = max(position, (int(network.broadcast_address) // size + 1) * size)
        if position + size - 1 <= int(block.broadcast_address):
            return type(block)((position, prefix_length))
    raise AllocationError(
        f"no free subnet of /{prefix_length} in {', '.join(pools)}: remove unused networks, or specify a subnet"
    )


def check_subnet(text: str, used: Iterable[tuple[str, Subnet]]) -> Subnet:
    """Parses and validates a user-defined subnet.

    Args:
        text: a CIDR block, such as "10.5.0.0/24" or "fd00:5::/64".
        used: pairs of network name and subnet that are already in use.

    Raises:
        AllocationError: the subnet is malformed, has an invalid size, is reserved, or overlaps another.
    """
    try:
        network = ipaddress.ip_network(text)
    except ValueError as error:
        raise AllocationError(f"'{text}' is not a valid subnet: {error}") from error
    low, high = _PREFIX_LENGTHS[network.version]
    if not low <= network.prefixlen <= high:
        raise AllocationError(f"subnet {text} has a prefix length of {network.prefixlen}: the range is {low} to {high}")
    if network.is_link_local or network.is_loopback or network.is_multicast:
        raise AllocationError(f"subnet {text} is reserved for special use: choose a private subnet")
    for name, other in used:
        if other.overlaps(network):
            raise AllocationError(f"subnet {text} overlaps {other} of network {name}")
    return network


@dataclass(frozen=True, slots=True)
class _Range:
    first: int
    last: int


class SubnetAllocations:
    """Tracks which addresses of one subnet are allocated, and to which owner (a task or service).

    Addresses are allocated round-robin, so a released address is reused as late as possible.
    """

    def __init__(self, pool: IpamPool) -> None:
        self.subnet: Subnet = ipaddress.ip_network(pool.subnet)
        self._address = type(self.subnet.network_address)
        self.version = self.subnet.version
        self.numbers = range(int(self.subnet.network_address), int(self.subnet.broadcast_address) + 1)
        block = ipaddress.ip_network(pool.ip_range) if pool.ip_range else self.subnet
        first, last = int(block.network_address), int(block.broadcast_address)
        if block == self.subnet:
            first, last = first + 1, last - 1
        self._range = _Range(first, last)
        self._cursor = first
        self._owner: dict[int, str] = {}
        self._allocated: dict[str, int] = {}
        for reserved in (str(self.subnet.network_address), str(self.subnet.broadcast_address), pool.gateway):
            if reserved:
                self._owner[int(self._address(reserved))] = "network"
        for address in pool.auxiliary_addresses.values():
            self._owner[int(self._address(address))] = "network"

    @property
    def is_full(self) -> bool:
        """Whether every address of the subnet is taken."""
        return len(self._owner) >= self.numbers.stop - self.numbers.start

    def has_owner(self, owner: str) -> bool:
        """Returns whether the owner has an address in this subnet."""
        return owner in self._allocated

    def claim(self, owner: str, address: str) -> bool:
        """Assigns a specific address to the owner, replacing any address that the owner had in this subnet.

        Returns False if the address has another owner or is outside the subnet.
        """
        _, number = _parsed(address)
        if number not in self.numbers or self._owner.get(number, owner) != owner:
            return False
        self.release(owner)
        self._owner[number] = owner
        self._allocated[owner] = number
        return True

    def release(self, owner: str) -> None:
        """Releases the owner's address, if any."""
        number = self._allocated.pop(owner, None)
        if number is not None:
            del self._owner[number]

    def reserve(self, addresses: Iterable[str]) -> None:
        """Excludes addresses from allocation, such as those of nodes on the same subnet."""
        for address in addresses:
            parsed = ipaddress.ip_address(address)
            if parsed.version == self.version:
                self._owner.setdefault(int(parsed), "network")

    def allocate(self, owner: str, static: Collection[Address] = ()) -> str:
        """Returns the owner's address without a prefix length, allocating a free address if the owner has none.

        The addresses in `static` are reserved as static addresses of services, and are never chosen.

        Raises:
            AllocationError: the subnet is exhausted.
        """
        if owner in self._allocated:
            return str(self._address(self._allocated[owner]))
        span = self._range.last - self._range.first + 1
        # If n addresses are taken, n + 1 tries find a free one.
        for offset in range(min(span, len(self._owner) + len(static) + 1)):
            number = self._range.first + (self._cursor - self._range.first + offset) % span
            if number not in self._owner and not (static and self._address(number) in static):
                self._owner[number] = owner
                self._allocated[owner] = number
                self._cursor = number + 1
                return str(self._address(number))
        raise AllocationError(f"no free address in {self.subnet} ({len(self._allocated)} in use): use a larger subnet")

    def with_prefix(self, address: str) -> str:
        """Returns the address in CIDR notation, with this subnet's prefix length."""
        return f"{address}/{self.subnet.prefixlen}"


class NetworkAllocations:
    """Tracks the allocated addresses of one network, across all of its IPv4 and IPv6 subnets."""

    def __init__(self, pools: Iterable[IpamPool]) -> None:
        self._allocations = [SubnetAllocations(pool) for pool in pools]

    @override
    def __str__(self) -> str:
        return " or ".join(str(allocations.subnet) for allocations in self._allocations)

    def extend(self, pools: Sequence[IpamPool]) -> bool:
        """Starts tracking the subnets that were added to the network, and returns whether there were any.

        `pools` is the network's complete list of pools, which is append-only.
        """
        added = pools[len(self._allocations) :]
        self._allocations += map(SubnetAllocations, added)
        return bool(added)

    @property
    def is_full(self) -> bool:
        """Whether the network has run out of IPv4 addresses."""
        subnets = self._of_version(4)
        return bool(subnets) and all(allocations.is_full for allocations in reversed(subnets))

    def _of_version(self, version: int) -> list[SubnetAllocations]:
        return [allocations for allocations in self._allocations if allocations.version == version]

    def _covering(self, address: str) -> list[SubnetAllocations]:
        version, number = _parsed(address)
        return [each for each in self._allocations if number in each.numbers and each.version == version]

    def claim(self, owner: str, address: str) -> bool:
        """Assigns a specific address to the owner, which is a task or service.

        Returns False if the address has another owner or is outside the network.
        """
        return any(allocations.claim(owner, address) for allocations in self._covering(address))

    def reserve(self, addresses: Collection[str]) -> None:
        """Excludes addresses from allocation in every subnet."""
        for allocations in self._allocations:
            allocations.reserve(addresses)

    def release(self, owner: str) -> None:
        """Releases the owner's addresses."""
        for allocations in self._allocations:
            allocations.release(owner)

    def allocate(self, owner: str, static: Collection[Address] = ()) -> list[str]:
        """Returns the owner's address in each IP family of the network, IPv4 first, allocating any missing ones.

        The addresses in `static` are reserved as static addresses of services, and are never chosen.

        Raises:
            AllocationError: one of the families is exhausted.
        """
        addresses = []
        for version in (4, 6):
            if subnets := self._of_version(version):
                # Try the newest subnet first. Older ones are nearly full and would reuse a released address at once.
                best = max(reversed(subnets), key=lambda each: (each.has_owner(owner), not each.is_full))
                addresses.append(best.allocate(owner, static))
        return addresses

    def with_prefix(self, address: str) -> str:
        """Returns the address in CIDR notation, with the prefix length of the subnet that contains it."""
        return self._covering(address)[0].with_prefix(address)

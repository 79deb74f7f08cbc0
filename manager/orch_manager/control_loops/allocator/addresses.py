"""Subnets and the addresses in them. Pure; rebuilt from the store at any time."""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from orch_model.network.routes import Subnet
from orch_proto.types_pb2 import IpamPool

Address = ipaddress.IPv4Address | ipaddress.IPv6Address

#: What a user's own subnet may have, by version: room for some tasks beside the network's own addresses.
_PREFIX_LENGTHS = {4: (8, 29), 6: (16, 125)}


LOOK_AT_NETWORKS = "look at the networks: orch network ls"


class NoAddress(Exception):  # noqa: N818 - says what there is not
    """Nothing is left, or what was asked for cannot be had; the text says which, and ``advice`` what to do next."""

    def __init__(self, why: str, advice: str = LOOK_AT_NETWORKS) -> None:
        super().__init__(why)
        self.advice = advice


def choose_subnet(
    pools: Sequence[str], prefix_length: int, used: Iterable[Subnet], avoid: Iterable[str] = ()
) -> Subnet:
    """The first free subnet of the pools.

    Args:
        pools: blocks of one address family to cut from: "10.0.0.0/8".
        prefix_length: of the subnet.
        used: subnets in use; the result overlaps none.
        avoid: addresses of hosts that must stay reachable.

    Raises:
        NoAddress: every subnet is taken.
    """
    taken = sorted((*used, *map(ipaddress.ip_network, avoid)), key=lambda network: int(network.network_address))
    for pool in pools:
        block = ipaddress.ip_network(pool)
        size = 1 << (block.max_prefixlen - prefix_length)
        position = int(block.network_address)
        for network in taken:
            if network.version == block.version and int(network.network_address) < position + size:
                position = max(position, (int(network.broadcast_address) // size + 1) * size)
        if position + size - 1 <= int(block.broadcast_address):
            return type(block)((position, prefix_length))
    raise NoAddress(
        f"no free subnet of /{prefix_length} in {', '.join(pools)}: remove networks that are not used, or name a subnet"
    )


def check_subnet(text: str, used: Iterable[tuple[str, Subnet]]) -> Subnet:
    """A subnet that a user asked for.

    Args:
        text: "10.5.0.0/24" or "fd00:5::/64".
        used: subnets in use, each with the name of its network.

    Raises:
        NoAddress: it is no subnet, too small, not for tasks, or overlaps one in use.
    """
    try:
        network = ipaddress.ip_network(text)
    except ValueError as error:
        raise NoAddress(f"'{text}' is no subnet: {error}") from error
    low, high = _PREFIX_LENGTHS[network.version]
    if not low <= network.prefixlen <= high:
        raise NoAddress(f"subnet {text} has a prefix length of {network.prefixlen}: {low} to {high} are possible")
    if network.is_link_local or network.is_loopback or network.is_multicast:
        raise NoAddress(f"subnet {text} has a meaning of its own in every host: use a private one")
    for name, other in used:
        if other.overlaps(network):
            raise NoAddress(f"subnet {text} overlaps {other} of network {name}")
    return network


@dataclass(frozen=True, slots=True)
class _Range:
    first: int
    last: int


class AddressBook:
    """The addresses of one subnet: who has which. An address that came back is given out again as late as possible."""

    def __init__(self, pool: IpamPool) -> None:
        self.subnet: Subnet = ipaddress.ip_network(pool.subnet)
        self._address = type(self.subnet.network_address)
        block = ipaddress.ip_network(pool.ip_range) if pool.ip_range else self.subnet
        first, last = int(block.network_address), int(block.broadcast_address)
        if block == self.subnet:
            first, last = first + 1, last - 1
        self._range = _Range(first, last)
        self._cursor = first
        self._owner: dict[int, str] = {}
        self._held: dict[str, int] = {}
        for reserved in (str(self.subnet.network_address), str(self.subnet.broadcast_address), pool.gateway):
            if reserved:
                self._owner[int(self._address(reserved))] = "network"
        for address in pool.auxiliary_addresses.values():
            self._owner[int(self._address(address))] = "network"

    @property
    def is_full(self) -> bool:
        """Whether every address of the subnet is taken."""
        return len(self._owner) >= self.subnet.num_addresses

    def has_owner(self, owner: str) -> bool:
        """Returns whether the owner has an address here."""
        return owner in self._held

    def claim(self, owner: str, address: str) -> bool:
        """Notes that an owner has an address, as the store says. False when another one has it or it lies outside."""
        number = int(self._address(address.partition("/")[0]))
        if self._address(number) not in self.subnet or self._owner.get(number, owner) != owner:
            return False
        self.release(owner)
        self._owner[number] = owner
        self._held[owner] = number
        return True

    def release(self, owner: str) -> None:
        """Takes back what an owner has; nothing when it has nothing."""
        number = self._held.pop(owner, None)
        if number is not None:
            del self._owner[number]

    def reserve(self, addresses: Iterable[str]) -> None:
        """Never gives out these, as somebody else has them: the nodes themselves, where a subnet is theirs too."""
        for address in addresses:
            if isinstance(number := ipaddress.ip_address(address), self._address):
                self._owner.setdefault(int(number), "network")

    def allocate(self, owner: str) -> str:
        """A free address, without prefix length; the same one when the owner has one already.

        Raises:
            NoAddress: all are taken.
        """
        if owner in self._held:
            return str(self._address(self._held[owner]))
        span = self._range.last - self._range.first + 1
        for offset in range(min(span, len(self._owner) + 1)):
            number = self._range.first + (self._cursor - self._range.first + offset) % span
            if number not in self._owner:
                self._owner[number] = owner
                self._held[owner] = number
                self._cursor = number + 1
                return str(self._address(number))
        raise NoAddress(f"no free address in {self.subnet} ({len(self._held)} in use): use a larger subnet")

    def with_prefix(self, address: str) -> str:
        """The address as an interface carries it."""
        return f"{address}/{self.subnet.prefixlen}"


class NetworkBook:
    """The addresses of one network, in all of its subnets."""

    def __init__(self, pools: Iterable[IpamPool]) -> None:
        self._books = [AddressBook(pool) for pool in pools]

    def __str__(self) -> str:
        return " or ".join(str(book.subnet) for book in self._books)

    def extend(self, pools: Sequence[IpamPool]) -> bool:
        """Takes the network's current pools, which are only ever appended to. Returns whether any is new."""
        added = pools[len(self._books) :]
        self._books += map(AddressBook, added)
        return bool(added)

    @property
    def is_full(self) -> bool:
        """Whether the network has run out of IPv4 addresses."""
        books = self._of_version(4)
        return bool(books) and all(book.is_full for book in books)

    def _of_version(self, version: int) -> list[AddressBook]:
        return [book for book in self._books if book.subnet.version == version]

    def _covering(self, address: str) -> list[AddressBook]:
        parsed = ipaddress.ip_address(address.partition("/")[0])
        return [book for book in self._books if parsed in book.subnet]

    def claim(self, owner: str, address: str) -> bool:
        """Notes that an owner has an address. False when another one has it or no subnet of the network covers it."""
        return any(book.claim(owner, address) for book in self._covering(address))

    def reserve(self, addresses: Collection[str]) -> None:
        """Never gives out these; see `AddressBook.reserve`."""
        for book in self._books:
            book.reserve(addresses)

    def release(self, owner: str) -> None:
        """Takes back what an owner has."""
        for book in self._books:
            book.release(owner)

    def allocate(self, owner: str) -> list[str]:
        """An address of each family, IPv4 first, without prefix length; those that the owner has already, if any.

        Raises:
            NoAddress: all of a family are taken.
        """
        # The newest subnet comes first: an older one is nearly full, and would reuse a released address at once.
        return [
            max(reversed(books), key=lambda book: (book.has_owner(owner), not book.is_full)).allocate(owner)
            for version in (4, 6)
            if (books := self._of_version(version))
        ]

    def with_prefix(self, address: str) -> str:
        """The address as an interface carries it."""
        return self._covering(address)[0].with_prefix(address)

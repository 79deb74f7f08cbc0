"""Detects conflicts between published ports."""

import re
from collections.abc import Iterable, Iterator
from typing import Final

from orch_proto.types_pb2 import PORT_PROTOCOL_TCP, PUBLISH_MODE_HOST, PortConfig

#: Address, protocol and port. An empty address means all addresses; an interface name means that interface's addresses.
type HostPort = tuple[str, int, int]
_ANY_IPV4, _ANY_IPV6, _NAMED = "0.0.0.0", "::", "<interface>"  # noqa: S104 - compared, not bound
_INTERFACE: Final = re.compile(r"[A-Za-z][A-Za-z0-9_.-]{0,14}")


def host_port_of(port: PortConfig) -> HostPort:
    """Returns the address, protocol and port that a published port occupies on a node."""
    return port.host_ip, port.protocol or PORT_PROTOCOL_TCP, port.published_port


def is_interface_name(host_ip: str) -> bool:
    """Returns whether `host_ip` is an interface name rather than an address."""
    return _INTERFACE.fullmatch(host_ip) is not None


def is_wildcard(host_ip: str) -> bool:
    """Returns whether `host_ip` means all addresses, or all addresses of one family."""
    return host_ip in ("", _ANY_IPV4, _ANY_IPV6)


def _family(host_ip: str) -> str:
    """Returns the wildcard address of an address's family, `_NAMED` for an interface, and "" for all addresses."""
    if not host_ip:
        return ""
    if is_interface_name(host_ip):
        return _NAMED
    return _ANY_IPV6 if ":" in host_ip else _ANY_IPV4


class PortIndex:
    """An index of published host ports and their owners, which finds conflicts in constant time.

    Two ports with the same protocol and number conflict if their addresses may overlap. A port that is bound to an
    interface name may have any address.
    """

    def __init__(self) -> None:
        #: The owners, nested by (protocol, number), address family and address. The innermost dict is an ordered set.
        self._owners: dict[tuple[int, int], dict[str, dict[str, dict[str, None]]]] = {}

    def add(self, port: HostPort, owner: str) -> None:
        """Records that an owner has a port."""
        address, protocol, number = port
        families = self._owners.setdefault((protocol, number), {})
        addresses = families.setdefault(_family(address), {})
        addresses.setdefault(address, {})[owner] = None

    def discard(self, port: HostPort, owner: str) -> None:
        """Removes an owner's port from the index. An unknown port or owner is ignored."""
        self.add(port, owner)  # Adding first makes every level of the index exist, even for an unknown port.
        address, protocol, number = port
        family = _family(address)
        families = self._owners[protocol, number]
        addresses = families[family]
        del addresses[address][owner]
        if not addresses[address]:
            del addresses[address]
        if not addresses:
            del families[family]
        if not families:
            del self._owners[protocol, number]

    def clashes(self, port: HostPort) -> Iterator[str]:
        """Yields the owners of the indexed ports that would conflict with `port` on the same node."""
        address, protocol, number = port
        for family, addresses in self._owners.get((protocol, number), {}).items():
            own = _family(address)
            either_has_all = not family or not address
            is_interface_and_address = (family == _NAMED) != (own == _NAMED)
            covers_family = address == family
            if either_has_all or is_interface_and_address or covers_family:
                for owners in addresses.values():
                    yield from owners
            elif family == own:
                yield from addresses.get(address, ())
                yield from addresses.get(family, ())  # A family's key is also its wildcard address.


class ClusterPorts:
    """An index of the published ports of all services, for finding cluster-wide conflicts.

    Two host-mode ports never conflict here, because their tasks can run on different nodes.
    """

    def __init__(self) -> None:
        self._ingress, self._host = PortIndex(), PortIndex()

    def add(self, ports: Iterable[PortConfig], owner: str) -> None:
        """Adds an owner's published ports to the index, except dynamic ports that have no number yet."""
        for port in ports:
            if port.published_port:
                self._index_of(port).add(host_port_of(port), owner)

    def discard(self, ports: Iterable[PortConfig], owner: str) -> None:
        """Removes an owner's published ports from the index."""
        for port in ports:
            self._index_of(port).discard(host_port_of(port), owner)

    def owner_of(self, port: PortConfig, besides: str = "") -> str:
        """Returns an owner, other than `besides`, whose published port conflicts with `port`, or an empty string."""
        indexes = (self._ingress,) if port.mode == PUBLISH_MODE_HOST else (self._ingress, self._host)
        for index in indexes:
            for owner in index.clashes(host_port_of(port)):
                if owner != besides:
                    return owner
        return ""

    def _index_of(self, port: PortConfig) -> PortIndex:
        return self._host if port.mode == PUBLISH_MODE_HOST else self._ingress

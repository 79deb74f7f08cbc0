"""Lists and deletes connection tracking entries over netlink.

Source: linux/netfilter/nfnetlink_conntrack.h.
"""

from __future__ import annotations

import errno
import re
import struct
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from orch_network.addresses import IPV4, IPV6, Family
from orch_network.kernel.netlink import NetlinkSocket, Request, attribute, nested, parse_attributes

_GET, _DELETE = 1 << 8 | 1, 1 << 8 | 2
_TUPLE_ORIG, _TUPLE_REPLY, _STATUS, _COUNTERS_ORIG, _COUNTERS_REPLY, _ID = 1, 2, 3, 9, 10, 12
_DIRECTIONS = (_TUPLE_ORIG, _TUPLE_REPLY)
_TUPLE_IP, _TUPLE_PROTO = 1, 2
_IP_SOURCE, _IP_DESTINATION = {IPV4: 1, IPV6: 3}, {IPV4: 2, IPV6: 4}
_PROTO_NUMBER, _PROTO_SOURCE, _PROTO_DESTINATION = 1, 2, 3
_SEEN_REPLY = 1 << 1  # IPS_SEEN_REPLY, linux/netfilter/nf_conntrack_common.h
_TRANSLATED = 1 << 4 | 1 << 5  # IPS_NAT_MASK
_PROTOINFO, _PROTOINFO_TCP, _TCP_STATE = 4, 1, 1
_ESTABLISHED = bytes((3,))  # TCP_CONNTRACK_ESTABLISHED, linux/netfilter/nf_conntrack_tcp.h
_PACKETS = 1  # CTA_COUNTERS_PACKETS
_UDP = bytes((17,))
_FILTER, _FILTER_ORIG_FLAGS, _FILTER_BY_PROTOCOL = 25, 1, 1 << 3
_SOURCE_PORT_HEADER = attribute(_PROTO_SOURCE, bytes(2))[:4]
_DESTINATION_PORT_HEADER = attribute(_PROTO_DESTINATION, bytes(2))[:4]
#: Finds the ports of an entry without parsing it, as the two bytes after the header of a port attribute. Other bytes
#: can match too, so it serves only as a prefilter.
_PORTS = re.compile(
    b"(?:%b|%b)(?=(..))" % (re.escape(_SOURCE_PORT_HEADER), re.escape(_DESTINATION_PORT_HEADER)), re.DOTALL
)
_GET_STATISTICS, _ENTRIES = (1 << 8) | 5, 1


@dataclass(frozen=True, slots=True)
class Direction:
    """A conntrack tuple: the addresses, protocol and ports of one direction of a flow, as raw bytes.

    The ports are empty if the protocol has none.
    """

    source: bytes
    destination: bytes
    protocol: bytes
    source_port: bytes
    destination_port: bytes

    @classmethod
    def read(cls, data: bytes, family: Family) -> Direction:
        """Parses a conntrack tuple."""
        parts = parse_attributes(data)
        address = parse_attributes(parts.get(_TUPLE_IP, b""))
        protocol = parse_attributes(parts.get(_TUPLE_PROTO, b""))
        return cls(
            address.get(_IP_SOURCE[family], b""),
            address.get(_IP_DESTINATION[family], b""),
            protocol.get(_PROTO_NUMBER, b""),
            protocol.get(_PROTO_SOURCE, b""),
            protocol.get(_PROTO_DESTINATION, b""),
        )

    @property
    def port(self) -> int:
        """The destination port as a number."""
        return int.from_bytes(self.destination_port, "big")

    def opposite(self, family: Family) -> bytes:
        """Encodes this conntrack tuple as netlink attributes, with its source and destination swapped."""
        address = attribute(_IP_SOURCE[family], self.destination) + attribute(_IP_DESTINATION[family], self.source)
        protocol = attribute(_PROTO_NUMBER, self.protocol)
        protocol += attribute(_PROTO_SOURCE, self.destination_port) + attribute(_PROTO_DESTINATION, self.source_port)
        return nested(_TUPLE_IP, address) + nested(_TUPLE_PROTO, protocol)


@dataclass(slots=True)
class FlushResult:
    """The result of `flush_flows`.

    ``count`` is the number of deleted conntrack entries. ``directions`` has both tuples of each deleted flow that
    involved a removed task, so that the caller can delete the host's entries for the same flows.
    """

    count: int = 0
    #: The number of entries that were kept because a reply is in flight.
    spared: int = 0
    directions: list[Direction] = field(default_factory=list)
    #: For each established TCP connection of a removed task, the tuple whose source is the other end.
    survivors: list[Direction] = field(default_factory=list)


def _list(netlink: NetlinkSocket, family: Family, protocol: bytes = b"") -> list[bytes]:
    """Dumps the raw conntrack entries of one address family, optionally only those of one IP protocol.

    Linux before 5.8 ignores the protocol filter, and returns all entries.
    """
    selector = struct.pack(">BBH", family.number, 0, 0)
    # Skip the dump if this namespace has no entries. A dump walks the table that all namespaces share, which takes
    # about 10 ms however few of the entries belong to this namespace.
    (statistics,) = netlink.query(Request("count tracked connections", _GET_STATISTICS, 0, selector))
    if not any(parse_attributes(statistics, 4)[_ENTRIES]):
        return []
    if protocol:
        selector += nested(_TUPLE_ORIG, nested(_TUPLE_PROTO, attribute(_PROTO_NUMBER, protocol)))
        selector += nested(_FILTER, attribute(_FILTER_ORIG_FLAGS, struct.pack("=I", _FILTER_BY_PROTOCOL)))
    return netlink.dump(Request("list tracked connections", _GET, 0, selector))


def tracked_addresses(netlink: NetlinkSocket, family: Family) -> set[bytes]:
    """Returns the client and server addresses of all conntrack entries in the socket's namespace."""
    entries = (parse_attributes(body, 4) for body in _list(netlink, family))
    return {Direction.read(entry.get(kind, b""), family).source for entry in entries for kind in _DIRECTIONS}


def flush_flows(
    netlink: NetlinkSocket,
    family: Family,
    backends: Collection[bytes],
    removed: Collection[bytes],
    *,
    spare_unanswered: bool = False,
) -> FlushResult:
    """Deletes the conntrack entries of flows to removed backends and tasks, so that they are balanced again.

    Args:
        netlink: A NETLINK_NETFILTER socket in the namespace.
        family: The address family.
        backends: Running tasks that were removed from the load balancer. Established connections continue. UDP flows,
            which never close, and unanswered flows move to another backend.
        removed: Addresses that no task has any more. All their flows are deleted.
        spare_unanswered: Whether to keep UDP flows that are waiting for a reply, which would otherwise be lost.
    """
    addresses = tuple({*backends, *removed})
    result = FlushResult()
    deletions: list[Request] = []
    for body in _list(netlink, family):
        # Parsing is slow, and most entries are unrelated.
        if not any(address in body for address in addresses):
            continue
        entry = parse_attributes(body, 4)
        original, reply = (Direction.read(entry.get(kind, b""), family) for kind in _DIRECTIONS)
        is_answered = bool(_status(entry) & _SEEN_REPLY)
        # A flow that is addressed directly to the backend, by a task or another node, cannot be rebalanced.
        is_balanced = reply.source in backends and original.destination != reply.source
        can_move = original.protocol == _UDP or not is_answered
        if reply.source in removed or original.source in removed:
            deletions.append(_delete_entry(family, entry))
            result.directions += (original, reply)
            if _is_established(entry):
                result.survivors += (each for each in (original, reply) if each.source not in removed)
        elif is_balanced and can_move:
            may_be_spared = spare_unanswered and is_answered
            if may_be_spared and _awaits_reply(entry):
                result.spared += 1
            else:
                deletions.append(_delete_entry(family, entry))
    netlink.execute(deletions)
    result.count = len(deletions)
    return result


def flush_untranslated(netlink: NetlinkSocket, family: Family, matches: Callable[[Direction], bool]) -> None:
    """Deletes the conntrack entries that have neither NAT nor a reply, and whose original tuple satisfies ``matches``.

    This lets flows recover that began while the NAT rules were missing.
    """
    deletions = []
    for body in _list(netlink, family):
        entry = parse_attributes(body, 4)
        if _status(entry) & (_SEEN_REPLY | _TRANSLATED):
            continue
        if matches(Direction.read(entry[_TUPLE_ORIG], family)):
            deletions.append(_delete_entry(family, entry))
    netlink.execute(deletions)


def flush_udp(
    netlink: NetlinkSocket,
    family: Family,
    ports: Collection[int] | None,
    is_stale: Callable[[Direction, Direction], bool],
) -> int:
    """Deletes the conntrack entries of the UDP flows that ``is_stale`` selects.

    A UDP flow would otherwise keep its old NAT mapping for as long as its client keeps sending.

    Args:
        netlink: A NETLINK_NETFILTER socket in the namespace.
        family: The address family.
        ports: Only flows that have one of these ports are examined. None means all flows.
        is_stale: Called with the original tuple and the reply tuple of each examined flow. Returns whether to delete
            it.

    Returns:
        The number of deleted entries.
    """
    encoded = {port.to_bytes(2, "big") for port in ports or ()}
    deletions = []
    for body in _list(netlink, family, _UDP):
        # Parsing is slow, and most entries are unrelated.
        if ports is not None and encoded.isdisjoint(_PORTS.findall(body)):
            continue
        entry = parse_attributes(body, 4)
        original, reply = (Direction.read(entry.get(kind, b""), family) for kind in _DIRECTIONS)
        if original.protocol == _UDP and is_stale(original, reply):
            deletions.append(_delete_entry(family, entry))
    netlink.execute(deletions)
    return len(deletions)


def _awaits_reply(entry: dict[int, bytes]) -> bool:
    """Returns whether a conntrack entry has counted fewer reply packets than request packets, so a reply may be due."""
    original, reply = (
        int.from_bytes(parse_attributes(entry.get(kind, b"")).get(_PACKETS, b""), "big")
        for kind in (_COUNTERS_ORIG, _COUNTERS_REPLY)
    )
    return original > reply


def flush_uplink_flows(
    netlink: NetlinkSocket, family: Family, directions: Collection[Direction], through: Collection[bytes]
) -> None:
    """Deletes the host's conntrack entries for flows that have been deleted in a router and that crossed its uplink.

    ``directions`` are the tuples of the router's entries, and ``through`` has the router's uplink addresses. If a tuple
    is addressed to one of these addresses, its reverse identifies the host's entry, for both inbound and outbound
    connections.
    """
    netlink.execute(
        [
            _delete_flow(family, direction.opposite(family))
            for direction in directions
            if direction.destination in through and direction.source_port
        ]
    )


def _is_established(entry: dict[int, bytes]) -> bool:
    tcp = parse_attributes(entry.get(_PROTOINFO, b"")).get(_PROTOINFO_TCP, b"")
    return parse_attributes(tcp).get(_TCP_STATE) == _ESTABLISHED


def _status(entry: dict[int, bytes]) -> int:
    return int.from_bytes(entry.get(_STATUS, b""), "big")


def _delete_entry(family: Family, entry: dict[int, bytes]) -> Request:
    return _delete_flow(family, entry[_TUPLE_ORIG], entry.get(_ID, b""))


def _delete_flow(family: Family, flow: bytes, entry_id: bytes = b"") -> Request:
    """Builds the netlink request that deletes the conntrack entry with the original tuple ``flow``.

    If ``entry_id`` is given, a newer entry with the same addresses and ports is not deleted by mistake.
    """
    selector = struct.pack(">BBH", family.number, 0, 0) + nested(_TUPLE_ORIG, flow)
    if entry_id:
        selector += attribute(_ID, entry_id)
    return Request("delete a tracked connection", _DELETE, 0, selector, frozenset({errno.ENOENT}))

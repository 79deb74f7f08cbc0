"""Builds and parses rtnetlink messages for links, addresses, routes, neighbours and routing rules.

Addresses are 4 or 16 bytes long, which determines their family. A dump covers one family.

Source: linux/rtnetlink.h, linux/if_link.h, linux/neighbour.h, linux/fib_rules.h.
"""

from __future__ import annotations

import errno
import struct
from dataclasses import dataclass
from typing import NamedTuple

from orch_kernel import KernelError
from orch_network.addresses import IPV4, IPV6, Family, family_of, format_address
from orch_network.kernel.netlink import (
    NLM_F_CREATE,
    NLM_F_EXCL,
    NLM_F_REPLACE,
    NetlinkSocket,
    Request,
    attribute,
    nested,
    parse_attributes,
    text,
)

AF_UNSPEC = 0
RTM_NEWLINK, RTM_DELLINK, RTM_GETLINK = 16, 17, 18
RTM_NEWADDR, RTM_DELADDR, RTM_GETADDR = 20, 21, 22
RTM_NEWROUTE, RTM_DELROUTE, RTM_GETROUTE = 24, 25, 26
RTM_NEWNEIGH, RTM_DELNEIGH, RTM_GETNEIGH = 28, 29, 30
RTM_NEWRULE, RTM_DELRULE, RTM_GETRULE = 32, 33, 34

IFF_UP = 1
#: IFA_F_SECONDARY (for IPv6, IFA_F_TEMPORARY), IFA_F_DADFAILED and IFA_F_DEPRECATED.
_IFA_F_TRANSIENT = 0x01 | 0x08 | 0x20
IFLA_ADDRESS, IFLA_IFNAME, IFLA_MTU, IFLA_LINKINFO, IFLA_IFALIAS, IFLA_NET_NS_FD = 1, 3, 4, 18, 20, 28
IFLA_GROUP = 27
IFLA_NUM_TX_QUEUES, IFLA_NUM_RX_QUEUES = 31, 32
IFLA_INFO_KIND, IFLA_INFO_DATA = 1, 2
VETH_INFO_PEER = 1
IFA_ADDRESS, IFA_LOCAL = 1, 2
#: The address flag that skips duplicate address detection, which would block an IPv6 address for a second. orch's
#: addresses are known to be unique.
IFA_F_NODAD = 0x02
RTA_DST, RTA_SRC, RTA_IIF, RTA_OIF, RTA_GATEWAY, RTA_PREFSRC, RTA_TABLE = 1, 2, 3, 4, 5, 7, 15
RT_TABLE_MAIN, RT_TABLE_LOCAL = 254, 255
RTN_UNICAST, RTN_LOCAL, RTN_UNREACHABLE = 1, 2, 7
_LONGEST_DEFAULT_PREFIX = 3
RT_SCOPE_UNIVERSE, RT_SCOPE_LINK = 0, 253
RTNH_F_ONLINK = 4
RTM_F_CLONED = 0x200
#: An unassigned protocol number that marks orch's routes. Reconciliation ignores all other routes.
RTPROT_ORCH = 111
NDA_DST, NDA_LLADDR = 1, 2
NUD_PERMANENT = 0x80
FRA_SRC, FRA_PRIORITY, FRA_FWMARK, FRA_SUPPRESS_PREFIXLEN, FRA_TABLE = 2, 6, 10, 14, 15
FR_ACT_TO_TBL = 1

_IFINFO = struct.Struct("=BxHiII")
_IFADDR = struct.Struct("=BBBBI")
_ROUTE = struct.Struct("=BBBBBBBBI")
_NEIGHBOUR = struct.Struct("=BxxxiHBB")
_U32 = struct.Struct("=I")

GONE = frozenset({errno.ENODEV, errno.ENOENT, errno.ESRCH, errno.EADDRNOTAVAIL})
_EXISTS = frozenset({errno.EEXIST})


@dataclass(frozen=True, slots=True)
class LinkEnd:
    """The settings for one end of a new veth pair.

    An ``index`` of 0 lets the kernel choose the interface index. A ``netns_fd`` of -1 means the namespace of the
    netlink socket.
    """

    name: str
    mac: bytes
    index: int = 0
    netns_fd: int = -1


def create_veth(near: LinkEnd, far: LinkEnd, mtu: int) -> Request:
    """Builds a request that creates a veth pair, with the far end directly in its target namespace.

    Only the near end is up, because the kernel cannot bring up a peer during creation. Each end has one queue, because
    the default of one queue per possible CPU costs time and memory for every task.
    """
    queues = attribute(IFLA_NUM_TX_QUEUES, _U32.pack(1)) + attribute(IFLA_NUM_RX_QUEUES, _U32.pack(1))
    far_parts = [_IFINFO.pack(AF_UNSPEC, 0, far.index, 0, 0), _link_attributes(far, mtu), queues]
    if far.netns_fd >= 0:
        far_parts.append(attribute(IFLA_NET_NS_FD, _U32.pack(far.netns_fd)))
    body = (
        _IFINFO.pack(AF_UNSPEC, 0, near.index, IFF_UP, IFF_UP)
        + _link_attributes(near, mtu)
        + queues
        + nested(
            IFLA_LINKINFO, text(IFLA_INFO_KIND, "veth"), nested(IFLA_INFO_DATA, nested(VETH_INFO_PEER, *far_parts))
        )
    )
    return Request(f"create veth {near.name}", RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, body)


def _link_attributes(end: LinkEnd, mtu: int) -> bytes:
    return text(IFLA_IFNAME, end.name) + attribute(IFLA_ADDRESS, end.mac) + attribute(IFLA_MTU, _U32.pack(mtu))


def set_link_up(index: int, name: str) -> Request:
    """Builds a request that brings a link up."""
    return Request(f"bring up {name}", RTM_NEWLINK, 0, _IFINFO.pack(AF_UNSPEC, 0, index, IFF_UP, IFF_UP))


def activate_link(index: int, name: str) -> Request:
    """Builds a request that makes the kernel apply a link's pending carrier change, so the link stops dropping packets.

    The request only reads the link, which has this effect since Linux 6.8. Older kernels apply the change a moment
    later in any case.
    """
    return Request(f"activate {name}", RTM_GETLINK, 0, _IFINFO.pack(AF_UNSPEC, 0, index, 0, 0))


def set_link_alias(index: int, name: str, alias: str) -> Request:
    """Builds a request that sets a link's alias, a description of up to 255 bytes that ``ip link`` shows."""
    body = _IFINFO.pack(AF_UNSPEC, 0, index, 0, 0) + text(IFLA_IFALIAS, alias)
    return Request(f"set the alias of {name}", RTM_NEWLINK, 0, body)


def set_link_group(index: int, name: str, group: int) -> Request:
    """Builds a request that puts a link into a numbered group, which nftables can match."""
    body = _IFINFO.pack(AF_UNSPEC, 0, index, 0, 0) + attribute(IFLA_GROUP, _U32.pack(group))
    return Request(f"set the group of {name}", RTM_NEWLINK, 0, body)


def set_link_mtu(index: int, name: str, mtu: int) -> Request:
    """Builds a request that sets a link's MTU in bytes."""
    body = _IFINFO.pack(AF_UNSPEC, 0, index, 0, 0) + attribute(IFLA_MTU, _U32.pack(mtu))
    return Request(f"set MTU {mtu} of {name}", RTM_NEWLINK, 0, body)


def delete_link(name: str) -> Request:
    """Builds a request that deletes a link if it exists."""
    body = _IFINFO.pack(AF_UNSPEC, 0, 0, 0, 0) + text(IFLA_IFNAME, name)
    return Request(f"delete link {name}", RTM_DELLINK, 0, body, GONE)


def add_address(index: int, address: bytes, prefix_length: int) -> Request:
    """Builds a request that adds an address to a link."""
    description = f"add address {format_address(address)}/{prefix_length} to link {index}"
    body = _address_body(index, address, prefix_length)
    return Request(description, RTM_NEWADDR, NLM_F_CREATE | NLM_F_REPLACE, body, _EXISTS)


def delete_address(index: int, address: bytes, prefix_length: int) -> Request:
    """Builds a request that deletes an address if it exists."""
    description = f"delete address {format_address(address)}/{prefix_length} of link {index}"
    return Request(description, RTM_DELADDR, 0, _address_body(index, address, prefix_length), GONE)


def _address_body(index: int, address: bytes, prefix_length: int) -> bytes:
    family = family_of(address)
    flags = IFA_F_NODAD if family is IPV6 else 0
    body = _IFADDR.pack(family.number, prefix_length, flags, RT_SCOPE_UNIVERSE, index)
    return body + attribute(IFA_LOCAL, address) + attribute(IFA_ADDRESS, address)


@dataclass(frozen=True, slots=True)
class Route:
    """An entry of a kernel routing table.

    ``link`` is the index of the outgoing interface, or 0 for an unreachable route. ``gateway`` is empty for an on-link
    route, and ``source`` is the preferred source address, if any.
    """

    destination: bytes
    prefix_length: int
    link: int = 0
    gateway: bytes = b""
    source: bytes = b""
    table: int = RT_TABLE_MAIN
    kind: int = RTN_UNICAST

    def describe(self) -> str:
        """Formats the route like ``ip route``."""
        target = f"{format_address(self.destination)}/{self.prefix_length}"
        return f"{target} via {format_address(self.gateway)}" if self.gateway else target


def replace_route(route: Route) -> Request:
    """Builds a request that adds or replaces the route to a destination."""
    return Request(f"set route {route.describe()}", RTM_NEWROUTE, NLM_F_CREATE | NLM_F_REPLACE, _route_body(route))


def add_route(route: Route) -> Request:
    """Builds a request that adds a missing route, keeping routes to the same destination on other links."""
    return Request(f"add route {route.describe()}", RTM_NEWROUTE, NLM_F_CREATE, _route_body(route), _EXISTS)


def delete_route(route: Route) -> Request:
    """Builds a request that deletes a route if it exists."""
    return Request(f"delete route {route.describe()}", RTM_DELROUTE, 0, _route_body(route), GONE)


def _route_body(route: Route) -> bytes:
    direct = route.kind == RTN_UNICAST and not route.gateway
    scope = RT_SCOPE_LINK if direct else RT_SCOPE_UNIVERSE
    flags = RTNH_F_ONLINK if route.gateway else 0
    # the header's field has only one byte, so RTA_TABLE carries larger numbers
    table = route.table if route.table < 256 else 0
    family = family_of(route.destination).number
    body = _ROUTE.pack(family, route.prefix_length, 0, 0, table, RTPROT_ORCH, scope, route.kind, flags)
    body += attribute(RTA_DST, route.destination) if route.prefix_length else b""
    body += attribute(RTA_OIF, _U32.pack(route.link)) if route.link else b""
    body += attribute(RTA_GATEWAY, route.gateway) if route.gateway else b""
    body += attribute(RTA_PREFSRC, route.source) if route.source else b""
    return body + attribute(RTA_TABLE, _U32.pack(route.table))


@dataclass(frozen=True, slots=True)
class Neighbour:
    """A permanent neighbour entry, which maps an address on a link to a MAC."""

    link: int
    address: bytes
    mac: bytes


def replace_neighbour(neighbour: Neighbour) -> Request:
    """Builds a request that adds or replaces a permanent neighbour entry."""
    body = _NEIGHBOUR.pack(family_of(neighbour.address).number, neighbour.link, NUD_PERMANENT, 0, 0)
    body += attribute(NDA_DST, neighbour.address) + attribute(NDA_LLADDR, neighbour.mac)
    return Request(
        f"set neighbour {format_address(neighbour.address)}", RTM_NEWNEIGH, NLM_F_CREATE | NLM_F_REPLACE, body
    )


def delete_neighbour(neighbour: Neighbour) -> Request:
    """Builds a request that deletes a neighbour entry if it exists."""
    body = _NEIGHBOUR.pack(family_of(neighbour.address).number, neighbour.link, 0, 0, 0)
    body += attribute(NDA_DST, neighbour.address)
    return Request(f"delete neighbour {format_address(neighbour.address)}", RTM_DELNEIGH, 0, body, GONE)


@dataclass(frozen=True, slots=True)
class RoutingRule:
    """A policy routing rule (``ip rule``) that selects a routing table, optionally by source address or packet mark.

    If ``only_specific`` is set, the rule ignores the table's default route.
    """

    priority: int
    table: int
    source: bytes = b""
    mark: int = 0
    only_specific: bool = False


def delete_rule(family: Family, priority: int) -> Request:
    """Builds a request that deletes the routing rule with a priority, if it exists."""
    body = _ROUTE.pack(family.number, 0, 0, 0, 0, 0, 0, 0, 0) + attribute(FRA_PRIORITY, _U32.pack(priority))
    return Request(f"delete routing rule {priority}", RTM_DELRULE, 0, body, GONE)


def add_rule(family: Family, rule: RoutingRule) -> Request:
    """Builds a request that adds a routing rule unless it exists."""
    body = _ROUTE.pack(family.number, 0, family.bits if rule.source else 0, 0, 0, 0, 0, FR_ACT_TO_TBL, 0)
    body += attribute(FRA_PRIORITY, _U32.pack(rule.priority)) + attribute(FRA_TABLE, _U32.pack(rule.table))
    body += attribute(FRA_SRC, rule.source) if rule.source else b""
    body += attribute(FRA_FWMARK, _U32.pack(rule.mark)) if rule.mark else b""
    body += attribute(FRA_SUPPRESS_PREFIXLEN, _U32.pack(0)) if rule.only_specific else b""
    return Request(f"add routing rule {rule.priority}", RTM_NEWRULE, NLM_F_CREATE | NLM_F_EXCL, body, _EXISTS)


# ---- queries -------------------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class Link:
    """A network interface as reported by the kernel."""

    index: int
    name: str
    mac: bytes
    mtu: int
    is_up: bool
    alias: str = ""
    #: The type of a virtual interface, such as "bridge". Empty for a network card.
    kind: str = ""


def list_links() -> Request:
    """Builds a dump request for all links. Parse the results with ``read_link``."""
    return Request("list links", RTM_GETLINK, 0, _IFINFO.pack(AF_UNSPEC, 0, 0, 0, 0))


def read_link(body: bytes) -> Link:
    """Parses the body of an rtnetlink link message into a `Link`."""
    _family, _kind, index, flags, _change = _IFINFO.unpack_from(body)
    attributes = parse_attributes(body, _IFINFO.size)
    name = attributes.get(IFLA_IFNAME, b"").rstrip(b"\0").decode()
    (mtu,) = _U32.unpack(attributes.get(IFLA_MTU, b"\0\0\0\0"))
    alias = attributes.get(IFLA_IFALIAS, b"").rstrip(b"\0").decode("utf-8", "replace")
    kind = parse_attributes(attributes.get(IFLA_LINKINFO, b""), 0).get(IFLA_INFO_KIND, b"").rstrip(b"\0").decode()
    return Link(index, name, attributes.get(IFLA_ADDRESS, b""), mtu, bool(flags & IFF_UP), alias, kind)


def links_by_name(link: NetlinkSocket) -> dict[str, Link]:
    """Returns all network interfaces in the netlink socket's namespace, by name."""
    return {interface.name: interface for interface in map(read_link, link.dump(list_links()))}


def list_addresses(family: Family = IPV4) -> Request:
    """Builds a dump request for a family's addresses. Parse the results with ``read_address``."""
    return Request("list addresses", RTM_GETADDR, 0, _IFADDR.pack(family.number, 0, 0, 0, 0))


class LinkAddress(NamedTuple):
    """An IP address and its prefix length, assigned to the interface with index ``link``."""

    link: int
    address: bytes
    prefix_length: int


def read_address(body: bytes) -> LinkAddress:
    """Parses the body of an rtnetlink address message into a `LinkAddress`."""
    _family, prefix_length, _flags, _scope, index = _IFADDR.unpack_from(body)
    attributes = parse_attributes(body, _IFADDR.size)
    return LinkAddress(index, attributes.get(IFA_LOCAL, attributes.get(IFA_ADDRESS, b"")), prefix_length)


def is_primary_address(body: bytes) -> bool:
    """Returns whether an rtnetlink address message describes an address that is meant to stay."""
    _family, _prefix_length, flags, _scope, _index = _IFADDR.unpack_from(body)
    return not flags & _IFA_F_TRANSIENT


def list_routes(family: Family = IPV4) -> Request:
    """Builds a dump request for a family's routes. Parse the results with ``read_route``."""
    return Request("list routes", RTM_GETROUTE, 0, _ROUTE.pack(family.number, 0, 0, 0, 0, 0, 0, 0, 0))


def outgoing_link(link: NetlinkSocket, address: bytes, *, sender: bytes = b"") -> int:
    """Returns the index of the interface through which packets to an address leave, or 0 if there is no route.

    This is the lookup that ``ip route get`` performs. With ``sender``, it is for the packets that the host forwards
    from that address, instead of the host's own.
    """
    family = family_of(address)
    body = _ROUTE.pack(family.number, family.bits, 0, 0, 0, 0, 0, 0, 0) + attribute(RTA_DST, address)
    if sender:
        body += attribute(RTA_SRC, sender) + attribute(RTA_IIF, _U32.pack(outgoing_link(link, sender)))
    try:
        (route,) = link.query(Request("find a route", RTM_GETROUTE, 0, body))
    except KernelError:
        return 0
    return int(_U32.unpack(parse_attributes(route, _ROUTE.size).get(RTA_OIF, bytes(4)))[0])


def read_destination(body: bytes) -> tuple[bytes, int] | None:
    """Parses an rtnetlink route message, and returns the route's destination as (address, prefix length).

    Unlike `read_route`, this also accepts routes that orch did not create. Returns None for default routes, cached
    routes and routes of other address families.
    """
    family, prefix_length, *_, flags = _ROUTE.unpack_from(body)
    if family not in (IPV4.number, IPV6.number):
        return None
    if not prefix_length or flags & RTM_F_CLONED:
        return None
    return parse_attributes(body, _ROUTE.size)[RTA_DST], prefix_length


def is_default_route(body: bytes) -> bool:
    """Returns whether a route message describes a route to the internet, in any routing table.

    Besides 0.0.0.0/0 and ::/0, the broad routes that stand in for them count, such as 0.0.0.0/1 and 2000::/3.
    """
    _family, prefix_length, *_, kind, _flags = _ROUTE.unpack_from(body)
    return bool(kind == RTN_UNICAST and prefix_length <= _LONGEST_DEFAULT_PREFIX)


def read_route(body: bytes) -> Route | None:
    """Parses a route message. Returns None if orch did not create the route."""
    family, prefix_length, _src, _tos, table, protocol, _scope, kind, _flags = _ROUTE.unpack_from(body)
    if protocol != RTPROT_ORCH:
        return None
    attributes = parse_attributes(body, _ROUTE.size)
    (link,) = _U32.unpack(attributes.get(RTA_OIF, b"\0\0\0\0"))
    if RTA_TABLE in attributes:
        (table,) = _U32.unpack(attributes[RTA_TABLE])
    return Route(
        destination=attributes.get(RTA_DST, bytes(4 if family == IPV4.number else 16)),
        prefix_length=prefix_length,
        # An unreachable route is shown with the loopback link on some kernels.
        link=link if kind != RTN_UNREACHABLE else 0,
        gateway=attributes.get(RTA_GATEWAY, b""),
        source=attributes.get(RTA_PREFSRC, b""),
        table=table,
        kind=kind,
    )


def list_neighbours(family: Family = IPV4) -> Request:
    """Builds a dump request for a family's neighbours. Parse the results with ``read_neighbour``."""
    return Request("list neighbours", RTM_GETNEIGH, 0, _NEIGHBOUR.pack(family.number, 0, 0, 0, 0))


def read_neighbour(body: bytes) -> Neighbour | None:
    """Parses a neighbour message. Returns None unless the entry is permanent."""
    _family, link, state, _flags, _kind = _NEIGHBOUR.unpack_from(body)
    if not state & NUD_PERMANENT:
        return None
    attributes = parse_attributes(body, _NEIGHBOUR.size)
    return Neighbour(link, attributes.get(NDA_DST, b""), attributes.get(NDA_LLADDR, b""))


def list_rules(family: Family = IPV4) -> Request:
    """Builds a dump request for a family's routing rules. Parse the results with ``read_rule_priority``."""
    return Request("list routing rules", RTM_GETRULE, 0, _ROUTE.pack(family.number, 0, 0, 0, 0, 0, 0, 0, 0))


def read_rule_priority(body: bytes) -> int:
    """Returns the priority from a routing rule message."""
    (priority,) = _U32.unpack(parse_attributes(body, _ROUTE.size).get(FRA_PRIORITY, b"\0\0\0\0"))
    return int(priority)

"""Builds and parses netlink messages for unicast VXLAN devices, with learning disabled.

Source: linux/if_link.h (IFLA_VXLAN_*), linux/neighbour.h.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

from orch_network.addresses import Family, format_address
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, Request, attribute, nested, text
from orch_network.kernel.netlink import parse_attributes as parse

_IFLA_VXLAN_ID, _IFLA_VXLAN_LOCAL, _IFLA_VXLAN_TTL = 1, 4, 5
_IFLA_VXLAN_LEARNING, _IFLA_VXLAN_PORT, _IFLA_VXLAN_LOCAL6 = 7, 15, 17
_AF_BRIDGE = 7
_NTF_SELF = 0x02
_NUD_NOARP = 0x40
_IFINFO = struct.Struct("=BxHiII")
_NEIGHBOUR = struct.Struct("=BxxxiHBB")
_U32 = struct.Struct("=I")
_TTL = 64


def overhead_bytes(underlay: Family) -> int:
    """Returns the bytes that VXLAN adds to a packet: the IP, UDP, VXLAN and inner Ethernet headers (RFC 7348)."""
    return underlay.header_bytes + 8 + 8 + 14


@dataclass(frozen=True, slots=True)
class Vxlan:
    """The settings of a VXLAN device: VNI, local underlay address and UDP port."""

    vni: int
    local: bytes
    port: int


def create(name: str, vxlan: Vxlan, mac: bytes, mtu: int, netns_fd: int) -> Request:
    """Builds a request that creates a VXLAN device in the namespace ``netns_fd``.

    The device's UDP socket stays in the namespace of the netlink socket that sends the request.
    """
    data = nested(
        rt.IFLA_INFO_DATA,
        attribute(_IFLA_VXLAN_ID, _U32.pack(vxlan.vni)),
        attribute(_IFLA_VXLAN_LOCAL if len(vxlan.local) == 4 else _IFLA_VXLAN_LOCAL6, vxlan.local),
        attribute(_IFLA_VXLAN_TTL, bytes((_TTL,))),
        attribute(_IFLA_VXLAN_LEARNING, b"\0"),
        attribute(_IFLA_VXLAN_PORT, vxlan.port.to_bytes(2, "big")),
    )
    body = (
        _IFINFO.pack(rt.AF_UNSPEC, 0, 0, 0, 0)
        + text(rt.IFLA_IFNAME, name)
        + attribute(rt.IFLA_ADDRESS, mac)
        + attribute(rt.IFLA_MTU, _U32.pack(mtu))
        + attribute(rt.IFLA_NET_NS_FD, _U32.pack(netns_fd))
        + nested(rt.IFLA_LINKINFO, text(rt.IFLA_INFO_KIND, "vxlan"), data)
    )
    return Request(f"create VXLAN device {vxlan.vni}", rt.RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, body)


def read(body: bytes) -> Vxlan | None:
    """Returns the VXLAN settings from a link message, or None for other link types."""
    info = parse(parse(body, _IFINFO.size).get(rt.IFLA_LINKINFO, b""))
    if info.get(rt.IFLA_INFO_KIND, b"").rstrip(b"\0") != b"vxlan":
        return None
    data = parse(info.get(rt.IFLA_INFO_DATA, b""))
    (vni,) = _U32.unpack(data.get(_IFLA_VXLAN_ID, bytes(4)))
    local = data.get(_IFLA_VXLAN_LOCAL) or data.get(_IFLA_VXLAN_LOCAL6, b"")
    return Vxlan(vni, local, int.from_bytes(data.get(_IFLA_VXLAN_PORT, b""), "big"))


@dataclass(frozen=True, slots=True)
class Forwarding:
    """A permanent forwarding (FDB) entry that sends frames for ``mac`` to the underlay address ``node``."""

    link: int
    mac: bytes
    node: bytes


def replace_forwarding(entry: Forwarding) -> Request:
    """Builds a request that adds or replaces a forwarding entry."""
    body = _NEIGHBOUR.pack(_AF_BRIDGE, entry.link, rt.NUD_PERMANENT | _NUD_NOARP, _NTF_SELF, 0)
    body += attribute(rt.NDA_LLADDR, entry.mac) + attribute(rt.NDA_DST, entry.node)
    description = f"set forwarding to node {format_address(entry.node)}"
    return Request(description, rt.RTM_NEWNEIGH, NLM_F_CREATE | NLM_F_REPLACE, body)


def delete_forwarding(entry: Forwarding) -> Request:
    """Builds a request that deletes a forwarding entry if it exists."""
    body = _NEIGHBOUR.pack(_AF_BRIDGE, entry.link, 0, _NTF_SELF, 0)
    body += attribute(rt.NDA_LLADDR, entry.mac) + attribute(rt.NDA_DST, entry.node)
    return Request(f"delete forwarding to node {format_address(entry.node)}", rt.RTM_DELNEIGH, 0, body, rt.GONE)


def list_forwarding() -> Request:
    """Builds a dump request for all forwarding entries. Parse the results with ``read_forwarding``."""
    return Request("list forwarding entries", rt.RTM_GETNEIGH, 0, _NEIGHBOUR.pack(_AF_BRIDGE, 0, 0, 0, 0))


def read_forwarding(body: bytes) -> Forwarding | None:
    """Parses a netlink message with a VXLAN forwarding (FDB) entry.

    Returns None if the entry has no remote node, as is the case for bridge and multicast entries.
    """
    _family, link, _state, _flags, _kind = _NEIGHBOUR.unpack_from(body)
    attributes = parse(body, _NEIGHBOUR.size)
    node = attributes.get(rt.NDA_DST, b"")
    return Forwarding(link, attributes.get(rt.NDA_LLADDR, b""), node) if node else None

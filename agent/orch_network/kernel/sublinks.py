"""Links that stand on another link: macvlan, ipvlan and VLAN interfaces; and whether the kernel knows a kind of link.

Source of the layouts: linux/if_link.h (IFLA_MACVLAN_*, IFLA_IPVLAN_*, IFLA_VLAN_*).
"""

from __future__ import annotations

import errno
import struct
from dataclasses import dataclass
from typing import Final

from orch_kernel import KernelError
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import (
    NLM_F_CREATE,
    NLM_F_EXCL,
    NetlinkSocket,
    Request,
    attribute,
    nested,
    parse_attributes,
    text,
)

MACVLAN_MODES: Final = {"private": 1, "vepa": 2, "bridge": 4, "passthru": 8}
IPVLAN_MODES: Final = {"l2": 0, "l3": 1, "l3s": 2}
_IFLA_LINK, _IFLA_MASTER = 5, 10
_MODE, _VLAN_ID = 1, 1
_IFINFO = struct.Struct("=BxHiII")
_U32, _U16 = struct.Struct("=I"), struct.Struct("=H")


@dataclass(frozen=True, slots=True)
class Sublink:
    """A link to be made on the link number ``parent``, in the namespace ``netns_fd``. ``mac`` is macvlan's alone."""

    kind: str
    mode: str
    parent: int
    name: str
    index: int
    mac: bytes
    mtu: int
    netns_fd: int


def create(wanted: Sublink) -> Request:
    """A macvlan or ipvlan link, down."""
    if wanted.kind == "macvlan":
        mode = attribute(_MODE, _U32.pack(MACVLAN_MODES[wanted.mode]))
        address = attribute(rt.IFLA_ADDRESS, wanted.mac)
    else:
        mode = attribute(_MODE, _U16.pack(IPVLAN_MODES[wanted.mode]))
        address = b""
    body = (
        _IFINFO.pack(rt.AF_UNSPEC, 0, wanted.index, 0, 0)
        + text(rt.IFLA_IFNAME, wanted.name)
        + address
        + attribute(rt.IFLA_MTU, _U32.pack(wanted.mtu))
        + attribute(_IFLA_LINK, _U32.pack(wanted.parent))
        + attribute(rt.IFLA_NET_NS_FD, _U32.pack(wanted.netns_fd))
        + nested(rt.IFLA_LINKINFO, text(rt.IFLA_INFO_KIND, wanted.kind), nested(rt.IFLA_INFO_DATA, mode))
    )
    return Request(f"create {wanted.kind} link {wanted.name}", rt.RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, body)


def create_vlan(name: str, parent: int, vlan: int, alias: str) -> list[Request]:
    """A VLAN interface, up; the alias, which a link cannot be made with, tells whose it is."""
    body = (
        _IFINFO.pack(rt.AF_UNSPEC, 0, 0, rt.IFF_UP, rt.IFF_UP)
        + text(rt.IFLA_IFNAME, name)
        + attribute(_IFLA_LINK, _U32.pack(parent))
        + nested(
            rt.IFLA_LINKINFO,
            text(rt.IFLA_INFO_KIND, "vlan"),
            nested(rt.IFLA_INFO_DATA, attribute(_VLAN_ID, _U16.pack(vlan))),
        )
    )
    marked = _IFINFO.pack(rt.AF_UNSPEC, 0, 0, 0, 0) + text(rt.IFLA_IFNAME, name) + text(rt.IFLA_IFALIAS, alias)
    return [
        Request(f"create VLAN interface {name}", rt.RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, body),
        Request(f"set the alias of {name}", rt.RTM_NEWLINK, 0, marked),
    ]


def has_master(body: bytes) -> bool:
    """Whether the link of one body of ``list_links`` is a bridge's or bond's: nothing else can stand on it then."""
    return _IFLA_MASTER in parse_attributes(body, _IFINFO.size)


def knows_kind(link: NetlinkSocket, kind: str) -> bool:
    """Whether the kernel can make links of a kind; loads its module if there is one. Makes nothing.

    The kind must be one that stands on another link: asked for without that link, a kernel that knows it says EINVAL.
    """
    asked = _IFINFO.pack(rt.AF_UNSPEC, 0, 0, 0, 0) + nested(rt.IFLA_LINKINFO, text(rt.IFLA_INFO_KIND, kind))
    try:
        link.execute([Request(f"ask for links of kind {kind}", rt.RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, asked)])
    except KernelError as failure:
        return failure.number not in (errno.EOPNOTSUPP, errno.ENODEV)
    return True

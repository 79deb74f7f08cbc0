"""Creates macvlan, ipvlan and VLAN links on a parent link, and detects kernel support for them.

Source: linux/if_link.h (IFLA_MACVLAN_*, IFLA_IPVLAN_*, IFLA_VLAN_*).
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
    """The settings for a macvlan or ipvlan link, as ``kind`` says.

    The link is a child of the interface with index ``parent``, and is created in the namespace ``netns_fd``. Only
    macvlan uses ``mac``.
    """

    kind: str
    mode: str
    parent: int
    name: str
    index: int
    mac: bytes
    mtu: int
    netns_fd: int


def create(sublink: Sublink) -> Request:
    """Builds a request that creates a macvlan or ipvlan link. The new link is down."""
    if sublink.kind == "macvlan":
        mode = attribute(_MODE, _U32.pack(MACVLAN_MODES[sublink.mode]))
        address = attribute(rt.IFLA_ADDRESS, sublink.mac)
    else:
        mode = attribute(_MODE, _U16.pack(IPVLAN_MODES[sublink.mode]))
        address = b""
    body = (
        _IFINFO.pack(rt.AF_UNSPEC, 0, sublink.index, 0, 0)
        + text(rt.IFLA_IFNAME, sublink.name)
        + address
        + attribute(rt.IFLA_MTU, _U32.pack(sublink.mtu))
        + attribute(_IFLA_LINK, _U32.pack(sublink.parent))
        + attribute(rt.IFLA_NET_NS_FD, _U32.pack(sublink.netns_fd))
        + nested(rt.IFLA_LINKINFO, text(rt.IFLA_INFO_KIND, sublink.kind), nested(rt.IFLA_INFO_DATA, mode))
    )
    return Request(f"create {sublink.kind} link {sublink.name}", rt.RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, body)


def create_vlan(name: str, parent: int, vlan: int, alias: str) -> list[Request]:
    """Builds the requests that create a VLAN interface on the link ``parent``, bring it up and set its alias.

    The alias marks who owns the interface. The kernel needs a second request to set it.
    """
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
    alias_body = _IFINFO.pack(rt.AF_UNSPEC, 0, 0, 0, 0) + text(rt.IFLA_IFNAME, name) + text(rt.IFLA_IFALIAS, alias)
    return [
        Request(f"create VLAN interface {name}", rt.RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, body),
        Request(f"set the alias of {name}", rt.RTM_NEWLINK, 0, alias_body),
    ]


def has_master(body: bytes) -> bool:
    """Returns whether a netlink link message describes a member of a bridge or bond.

    Such an interface cannot be the parent of a macvlan or ipvlan link.
    """
    return _IFLA_MASTER in parse_attributes(body, _IFINFO.size)


def supports_link_type(link: NetlinkSocket, kind: str) -> bool:
    """Returns whether the kernel supports a link type such as "macvlan", loading its module if necessary.

    This works only for types that require a parent link. The probe asks to create a link without a parent, so a kernel
    that supports the type returns EINVAL and creates nothing.
    """
    query = _IFINFO.pack(rt.AF_UNSPEC, 0, 0, 0, 0) + nested(rt.IFLA_LINKINFO, text(rt.IFLA_INFO_KIND, kind))
    try:
        link.execute([Request(f"probe for link type {kind}", rt.RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, query)])
    except KernelError as failure:
        return failure.number not in (errno.EOPNOTSUPP, errno.ENODEV)
    return True

"""Changes the MTU of live links without taking them down."""

from __future__ import annotations

import os
from collections.abc import Mapping

from orch_network.kernel import netns
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket


def repair_mtus(link: NetlinkSocket, wanted: Mapping[str, int]) -> list[str]:
    """Sets the MTU in bytes of each named link. Returns a description of every link that was changed."""
    wrong = [each for each in rt.links_by_name(link).values() if wanted.get(each.name, each.mtu) != each.mtu]
    link.execute([rt.set_link_mtu(each.index, each.name, wanted[each.name]) for each in wrong])
    return [f"{each.name} had an MTU of {each.mtu}, not {wanted[each.name]}" for each in wrong]


def repair_mtus_at(namespaces: netns.Namespaces, path: str, wanted: Mapping[str, int]) -> list[str]:
    """Runs ``repair_mtus`` in the namespace mounted at ``path``, if there is one."""
    if not namespaces.is_namespace(path):
        return []
    fd = netns.open_namespace(path)
    try:
        with namespaces.inside(fd):
            link = NetlinkSocket(NETLINK_ROUTE)
    finally:
        os.close(fd)
    try:
        return repair_mtus(link, wanted)
    finally:
        link.close()

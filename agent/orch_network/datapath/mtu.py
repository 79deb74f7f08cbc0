"""Changes the MTU of live links without taking them down."""

from __future__ import annotations

from collections.abc import Mapping

from orch_network.kernel import netns
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NetlinkSocket


def repair_mtus(link: NetlinkSocket, links: Mapping[str, rt.Link], desired: Mapping[str, int]) -> list[str]:
    """Corrects the MTUs of links, and returns a description of every link that was changed.

    ``desired`` maps link names to MTUs in bytes. ``link`` is a netlink socket in the links' namespace, and ``links``
    has their current state, by name.
    """
    wrong = [
        interface
        for interface in links.values()
        if interface.name in desired and desired[interface.name] != interface.mtu
    ]
    link.execute([rt.set_link_mtu(interface.index, interface.name, desired[interface.name]) for interface in wrong])
    return [f"{interface.name} had an MTU of {interface.mtu}, not {desired[interface.name]}" for interface in wrong]


def repair_mtus_at(namespaces: netns.Namespaces, path: str, desired: Mapping[str, int]) -> list[str]:
    """Corrects the MTUs of links in the network namespace mounted at ``path``, and describes each change.

    ``desired`` maps link names to MTUs in bytes. Does nothing if no namespace is mounted at the path.
    """
    if not namespaces.is_namespace(path):
        return []
    with namespaces.open_rtnetlink(path) as link:
        return repair_mtus(link, rt.links_by_name(link), desired)

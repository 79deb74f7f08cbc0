"""Maintains the nftables sets with which the host accepts VXLAN only from other nodes, and stops tasks from sending it.

A node is accepted while it is in the list of peers, or while any router has routes to it. So every node that this node
sends to can reply, even if the leader has sent no list of peers, as for the test network of ``orch doctor``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack
from typing import NamedTuple

from orch_network.addresses import IPV4, IPV6, Family, family_of
from orch_network.datapath.router import Router
from orch_network.datapath.rules.sets import (
    NODE_DATA_PATH_PORTS,
    NODE_OVERLAY_PORTS,
    NODE_OVERLAY_VNIS,
    NODE_PEERS,
    port_words,
    vni_word,
)

#: The elements of several nftables sets, by set name and then by key.
type Elements = dict[str, dict[bytes, bytes]]


class _Element(NamedTuple):
    family: Family
    set_name: str
    key: bytes


def _empty_sets() -> Elements:
    """Returns an empty dictionary of elements for each nftables set that the VXLAN filter maintains.

    The set of peers comes first, so that a repair accepts the peers before it starts to block all other senders.
    """
    return {NODE_PEERS: {}, NODE_OVERLAY_VNIS: {}, NODE_OVERLAY_PORTS: {}, NODE_DATA_PATH_PORTS: {}}


class OverlayFilter:
    """Computes the nftables set elements that filter VXLAN on the host: allowed nodes, and VNIs and ports in use.

    After each change, ``apply`` is called with an address family, the removed elements and the added elements.
    """

    def __init__(self, apply: Callable[[Family, Elements, Elements], None]) -> None:
        self.elements = {IPV4: _empty_sets(), IPV6: _empty_sets()}
        self._apply = apply
        self._uses: Counter[_Element] = Counter()
        self._by_network: dict[str, list[_Element]] = {}

    def change_nodes(self, added: Collection[bytes], removed: Collection[bytes]) -> None:
        """Updates the nodes that may send VXLAN, after the list of peers or one router has gained or lost nodes.

        Addresses are reference-counted, so a node stays allowed while any router or the list of peers still has it.
        """
        self._count(_node_elements(added), _node_elements(removed))

    def put_network(self, router: Router) -> None:
        """Adds or updates a network's VNI and its VXLAN and WireGuard ports in the host firewall's sets.

        The firewall accepts VXLAN for these VNIs and ports only from other nodes. An encrypted network has no VXLAN
        socket on the host, so it contributes only the ports from which tasks may not send.
        """
        elements: list[_Element] = []
        if vxlan := router.overlay.desired:
            family = family_of(vxlan.local)
            elements.append(_Element(family, NODE_DATA_PATH_PORTS, port_words("udp", vxlan.port)))
            elements.append(_Element(family, NODE_DATA_PATH_PORTS, port_words("udp", router.network.wireguard_port)))
            if not router.network.encrypted:
                elements.append(_Element(family, NODE_OVERLAY_VNIS, vni_word(vxlan.vni)))
                elements.append(_Element(family, NODE_OVERLAY_PORTS, port_words("udp", vxlan.port)))
        before = self._by_network.get(router.network.id, [])
        self._by_network[router.network.id] = elements
        self._count(elements, before)

    def remove_network(self, router: Router) -> None:
        """Removes a network's VNI and ports from the VXLAN filter, and the nodes that only this network used."""
        nodes = router.overlay.remotes.nodes if router.network.direct is None else ()
        self._count([], self._by_network.pop(router.network.id, []) + _node_elements(nodes))

    def _count(self, gained: list[_Element], lost: list[_Element]) -> None:
        """Updates the reference counts of set elements, and applies the resulting changes to the firewall.

        An element is added when its count rises from zero, and removed when its count drops to zero.
        """
        self._uses.update(gained)
        self._uses.subtract(lost)
        changes: dict[Family, tuple[Elements, Elements]] = {}
        for element in {*gained, *lost}:
            family, name, key = element
            desired = self.elements[family][name]
            if self._uses[element] and key in desired:
                continue
            removed, added = changes.setdefault(family, (_empty_sets(), _empty_sets()))
            if self._uses[element]:
                desired[key] = b""
                added[name][key] = b""
            else:
                removed[name][key] = desired.pop(key)
                del self._uses[element]
        with ExitStack() as steps:  # update each family, even if the kernel rejects the other family's change
            for family, (removed, added) in changes.items():
                steps.callback(self._apply, family, removed, added)


def _node_elements(addresses: Iterable[bytes]) -> list[_Element]:
    return [_Element(family_of(address), NODE_PEERS, address) for address in addresses]

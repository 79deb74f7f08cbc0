"""Keeps the sets with which the node's table admits VXLAN only from other nodes, and keeps it from tasks.

A node counts while the table of peers or any router names it. So whatever this node sends to can answer, even if the
leader has sent no table, as for the network of a doctor run.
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

#: By set name and key.
Elements = dict[str, dict[bytes, bytes]]


class _Element(NamedTuple):
    family: Family
    set_name: str
    key: bytes


def _empty_sets() -> Elements:
    """The peers come first, so that a repair admits them before it shuts out the rest."""
    return {NODE_PEERS: {}, NODE_OVERLAY_VNIS: {}, NODE_OVERLAY_PORTS: {}, NODE_DATA_PATH_PORTS: {}}


class OverlayFilter:
    """The desired elements. ``apply`` gets those of a family that a change has removed, and those that it has added."""

    def __init__(self, apply: Callable[[Family, Elements, Elements], None]) -> None:
        self.elements = {IPV4: _empty_sets(), IPV6: _empty_sets()}
        self._apply = apply
        self._uses: Counter[_Element] = Counter()
        self._by_network: dict[str, list[_Element]] = {}

    def change_nodes(self, added: Collection[bytes], removed: Collection[bytes]) -> None:
        """Applies a change of the addresses that the table of peers or one router names."""
        self._count(_node_elements(added), _node_elements(removed))

    def put_network(self, router: Router) -> None:
        """Guards a network's current ports and VNI. An encrypted network has no VXLAN socket on the host."""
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
        """Forgets a network and the nodes that only it has named."""
        nodes = router.overlay.remotes.nodes if router.network.direct is None else ()
        self._count([], self._by_network.pop(router.network.id, []) + _node_elements(nodes))

    def _count(self, gained: list[_Element], lost: list[_Element]) -> None:
        """Adds the elements that get their first use, and removes those that lose their last."""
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
        with ExitStack() as steps:  # each family is applied, even if the kernel refuses the other
            for family, (removed, added) in changes.items():
                steps.callback(self._apply, family, removed, added)


def _node_elements(addresses: Iterable[bytes]) -> list[_Element]:
    return [_Element(family_of(address), NODE_PEERS, address) for address in addresses]

"""Keeps the list of the cluster's other nodes (peers).

Changes are saved to the store, and applied to the routers, to WireGuard and to the host's VXLAN filter.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from typing import Final

from orch_network.addresses import parse_address
from orch_network.datapath.encryption import Encryption
from orch_network.datapath.router import Router
from orch_network.host.overlay_filter import OverlayFilter
from orch_network.kernel.wireguard import WireGuardPeer
from orch_network.protocol import Peer
from orch_network.store import DesiredStateStore
from orch_network.validation import read_peer

_KIND: Final = "peer"


class Peers:
    """The addresses and WireGuard public keys of the cluster's other nodes.

    Every change is stored, and applied to the routers, WireGuard and the host's VXLAN filter. ``routers`` is a live
    view of the routers by network ID.
    """

    def __init__(
        self,
        store: DesiredStateStore,
        routers: Mapping[str, Router],
        encryption: Encryption,
        overlay_filter: OverlayFilter,
    ) -> None:
        self._store = store
        self._routers = routers
        self._encryption = encryption
        self._overlay_filter = overlay_filter
        #: Each peer's WireGuard public key in hexadecimal, or "", by the peer's underlay address.
        self.keys: dict[str, str] = {}
        self.addresses: set[bytes] = set()

    def restore(self) -> None:
        """Loads the stored list of other nodes at startup. Call it before the routers are restored."""
        self._apply({peer.node: peer.key for peer in self._store.load(_KIND, read_peer)}, ())

    def change(self, peers: Sequence[Peer], removed: Collection[str] | None) -> None:
        """Adds or updates other nodes in the list of peers, and removes the nodes whose addresses are in ``removed``.

        If ``removed`` is None, all nodes that are not in ``peers`` are removed. The changes are stored, and applied to
        the routers, WireGuard and the VXLAN filter.
        """
        given = {peer.node: peer.key for peer in peers}
        if removed is None:
            removed = self.keys
        gone = {node for node in removed if node in self.keys and node not in given}
        changed = {node: key for node, key in given.items() if self.keys.get(node) != key}
        for node in gone:
            self._store.remove(_KIND, node)
        for node, key in changed.items():
            self._store.save(_KIND, node, Peer(node, key))
        self._apply(changed, gone)

    def _apply(self, changed: Mapping[str, str], gone: Collection[str]) -> None:
        old = {node: self.keys.pop(node) for node in (*changed, *gone) if node in self.keys}
        self.keys.update(changed)
        added = {parse_address(node, "node") for node in changed} - self.addresses
        removed = {parse_address(node, "node") for node in gone} & self.addresses
        self.addresses |= added
        self.addresses -= removed
        # ExitStack runs every step even if the kernel rejects one of them. The steps run in reverse order.
        with ExitStack() as steps:
            steps.callback(self._encryption.change_peers, _with_keys(changed), _with_keys(old))
            for router in self._routers.values():
                steps.callback(router.change_peers, added, removed)
            steps.callback(self._overlay_filter.change_nodes, added, removed)


def _with_keys(keys: Mapping[str, str]) -> list[WireGuardPeer]:
    return [WireGuardPeer(parse_address(node, "node"), bytes.fromhex(key)) for node, key in keys.items() if key]

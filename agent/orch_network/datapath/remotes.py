"""Tracks which node each remote task of a network runs on, without I/O.

Each service reports its own tasks. When an address is reused, two services may briefly claim it. The latest claim wins,
and withdrawing the older one has no effect.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from orch_network.addresses import parse_address
from orch_network.protocol import Remote, Service, difference


@dataclass(frozen=True, slots=True)
class RouteDelta:
    """The routes (task address to node address) and nodes that an update adds or removes."""

    routes_set: dict[bytes, bytes]
    routes_removed: dict[bytes, bytes]
    nodes_added: frozenset[bytes]
    nodes_removed: frozenset[bytes]


class Remotes:
    """A map from remote task addresses to their nodes."""

    def __init__(self) -> None:
        #: A live view of the addresses of all other nodes. They must be reachable while a service is meshed.
        self.peers: Collection[bytes] = ()
        self.routes: dict[bytes, bytes] = {}
        self._by_service: dict[str, tuple[Remote, ...]] = {}
        #: The nodes that are claimed for each address, oldest first.
        self._claims: dict[bytes, list[bytes]] = {}
        self._node_references: Counter[bytes] = Counter()
        self._meshed: set[str] = set()

    @property
    def nodes(self) -> Collection[bytes]:
        """The nodes that must be reachable: those that run remote tasks or forward routing mesh clients."""
        return self._node_references.keys()

    def change(self, changed: Mapping[str, Service | None]) -> RouteDelta:
        """Applies service updates, keyed by ID. None removes a service."""
        was_meshed = bool(self._meshed)
        touched: list[bytes] = []
        for service_id, service in changed.items():
            touched += self._change_claims(service_id, service.remotes if service is not None else ())
            if service is not None and service.meshed:
                self._meshed.add(service_id)
            else:
                self._meshed.discard(service_id)
        before = {address: self.routes.get(address) for address in touched}
        routes_set, routes_removed = self._follow_claims(before.keys())
        gained = list(routes_set.values())
        lost = [node for address, node in before.items() if node and node != self.routes.get(address)]
        if self._meshed and not was_meshed:
            gained += self.peers
        elif was_meshed and not self._meshed:
            lost += self.peers
        return RouteDelta(routes_set, routes_removed, *self._count(gained, lost))

    def _change_claims(self, service_id: str, remotes: tuple[Remote, ...]) -> list[bytes]:
        """Replaces the claims of a service, and returns the addresses whose claims have changed."""
        removed, added = difference(self._by_service.pop(service_id, ()), remotes)
        if remotes:
            self._by_service[service_id] = remotes
        touched = []
        for remote in removed:
            address = parse_address(remote.address, "remote")
            self._claims[address].remove(parse_address(remote.node, "node"))
            touched.append(address)
        for remote in added:
            address = parse_address(remote.address, "remote")
            self._claims.setdefault(address, []).append(parse_address(remote.node, "node"))
            touched.append(address)
        return touched

    def _follow_claims(self, addresses: Collection[bytes]) -> tuple[dict[bytes, bytes], dict[bytes, bytes]]:
        """Routes each address to its latest claim. Returns the routes that were set, and those that were removed."""
        routes_set, routes_removed = {}, {}
        for address in addresses:
            claims = self._claims[address]
            if not claims:
                del self._claims[address]
                if address in self.routes:
                    routes_removed[address] = self.routes.pop(address)
            elif claims[-1] != self.routes.get(address):
                routes_set[address] = claims[-1]
        self.routes.update(routes_set)
        return routes_set, routes_removed

    def change_peers(self, added: Collection[bytes], removed: Collection[bytes]) -> RouteDelta:
        """Applies a change of `peers`."""
        if not self._meshed:
            return RouteDelta({}, {}, frozenset(), frozenset())
        return RouteDelta({}, {}, *self._count(added, removed))

    def _count(self, gained: Collection[bytes], lost: Collection[bytes]) -> tuple[frozenset[bytes], frozenset[bytes]]:
        """Counts the uses of nodes. Returns those that got their first use, and those that lost their last."""
        added = frozenset(node for node in gained if node not in self._node_references)
        self._node_references.update(gained)
        self._node_references.subtract(lost)
        removed = frozenset(node for node in lost if not self._node_references[node])
        for node in removed:
            del self._node_references[node]
        return added, removed

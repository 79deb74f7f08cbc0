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
        self._node_users: Counter[bytes] = Counter()
        self._meshed: set[str] = set()

    @property
    def nodes(self) -> Collection[bytes]:
        """The nodes that must be reachable: those that run remote tasks or forward routing mesh clients."""
        return self._node_users.keys()

    def change(self, changed: Mapping[str, Service | None]) -> RouteDelta:
        """Applies service updates, keyed by ID. None removes a service."""
        before: dict[bytes, bytes | None] = {}
        was_meshed = bool(self._meshed)
        for service_id, service in changed.items():
            remotes = service.remotes if service is not None else ()
            removed, added = difference(self._by_service.pop(service_id, ()), remotes)
            if remotes:
                self._by_service[service_id] = remotes
            (self._meshed.add if service is not None and service.meshed else self._meshed.discard)(service_id)
            for remotes_of_kind, apply in ((removed, list.remove), (added, list.append)):
                for remote in remotes_of_kind:
                    address = parse_address(remote.address, "remote")
                    before[address] = self.routes.get(address)
                    apply(self._claims.setdefault(address, []), parse_address(remote.node, "node"))
        routes_set, routes_removed = {}, {}
        for address, node in before.items():
            if not self._claims[address]:
                del self._claims[address]
                if self.routes.pop(address, None) and node:
                    routes_removed[address] = node
            elif self._claims[address][-1] != node:
                routes_set[address] = self.routes[address] = self._claims[address][-1]
        gained = [*routes_set.values()]
        lost = [node for address in (*routes_set, *routes_removed) if (node := before[address])]
        if was_meshed != bool(self._meshed):
            (lost if was_meshed else gained).extend(self.peers)
        return RouteDelta(routes_set, routes_removed, *self._count(gained, lost))

    def change_peers(self, added: Collection[bytes], removed: Collection[bytes]) -> RouteDelta:
        """Applies a change of `peers`."""
        return RouteDelta({}, {}, *(self._count(added, removed) if self._meshed else self._count((), ())))

    def _count(self, gained: Collection[bytes], lost: Collection[bytes]) -> tuple[frozenset[bytes], frozenset[bytes]]:
        """Counts the uses of nodes. Returns those that got their first use, and those that lost their last."""
        added = frozenset(node for node in gained if node not in self._node_users)
        self._node_users.update(gained)
        self._node_users.subtract(lost)
        removed = frozenset(node for node in lost if not self._node_users[node])
        for node in removed:
            del self._node_users[node]
        return added, removed

"""Tracks which node each remote task of a network runs on, without I/O.

Each service lists the addresses of its own tasks, and thereby claims them. When an address is reused, two services may
briefly both claim it. The latest claim determines the route, and withdrawing the older claim has no effect.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from orch_network.addresses import parse_address
from orch_network.protocol import Remote, Service, difference


@dataclass(frozen=True, slots=True)
class RouteDelta:
    """The changes that one update makes to a router's overlay routes, and to the nodes that it must reach.

    ``routes_set`` and ``routes_removed`` map the address of a remote task to the address of its node.
    """

    routes_set: dict[bytes, bytes]
    routes_removed: dict[bytes, bytes]
    nodes_added: frozenset[bytes]
    nodes_removed: frozenset[bytes]


class Remotes:
    """Tracks the node of each remote task on one network, and which nodes the overlay must therefore reach.

    ``routes`` maps the packed address of each remote task to the underlay address of its node.
    """

    def __init__(self) -> None:
        #: A live view of the addresses of all other nodes. All of them must be reachable while any service is meshed,
        #: which means that any node may forward connections to it.
        self.peers: Collection[bytes] = ()
        self.routes: dict[bytes, bytes] = {}
        self._by_service: dict[str, tuple[Remote, ...]] = {}
        #: For each task address, the nodes on which services report that address, oldest report first.
        self._claims: dict[bytes, list[bytes]] = {}
        self._node_references: Counter[bytes] = Counter()
        self._meshed: set[str] = set()

    @property
    def nodes(self) -> Collection[bytes]:
        """The addresses of the nodes that the overlay must reach.

        These are the nodes that run remote tasks, and those that may forward the connections of routing mesh clients.
        """
        return self._node_references.keys()

    def change(self, changed: Mapping[str, Service | None]) -> RouteDelta:
        """Updates the remote tasks from changed services, and returns the resulting changes to routes and nodes.

        ``changed`` maps a service ID to the new service, or to None if the service was removed.
        """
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
        """Replaces the recorded remote tasks of one service, and returns the addresses that it gained or lost."""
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
        """Points the route of each address at the node that was most recently reported for that address.

        An address that no service reports any more loses its route. Returns the routes that were set and the routes
        that were removed, each as a map from task address to node.
        """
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
        """Takes account of nodes that joined or left `peers`, and returns the change in the nodes to reach.

        The result is empty unless a service on this network is meshed, because only then must all peers be reachable.
        """
        if not self._meshed:
            return RouteDelta({}, {}, frozenset(), frozenset())
        return RouteDelta({}, {}, *self._count(added, removed))

    def _count(self, gained: Collection[bytes], lost: Collection[bytes]) -> tuple[frozenset[bytes], frozenset[bytes]]:
        """Updates the reference counts of nodes, and returns the newly used nodes and the no longer used nodes."""
        added = frozenset(node for node in gained if node not in self._node_references)
        self._node_references.update(gained)
        self._node_references.subtract(lost)
        removed = frozenset(node for node in lost if not self._node_references[node])
        for node in removed:
            del self._node_references[node]
        return added, removed

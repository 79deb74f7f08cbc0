"""Tracks which node each remote task of a network runs on, without I/O.

Each service reports its own tasks. When an address is reused, two services may briefly claim it. The latest claim wins,
and withdrawing the older one has no effect.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from orch_network.addresses import parse_address
from orch_network.protocol import Service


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
        self.routes: dict[bytes, bytes] = {}
        self._by_service: dict[str, tuple[dict[bytes, bytes], frozenset[bytes]]] = {}
        self._claims: dict[bytes, dict[str, bytes]] = {}
        self._node_users: Counter[bytes] = Counter()

    @property
    def nodes(self) -> Collection[bytes]:
        """The nodes that must be reachable: those that run remote tasks or forward routing mesh clients."""
        return self._node_users.keys()

    def change(self, changed: Mapping[str, Service | None]) -> RouteDelta:
        """Applies service updates, keyed by ID. None removes a service."""
        nodes_before = set(self._node_users)
        touched: set[bytes] = set()
        for service_id, service in changed.items():
            routes = {
                parse_address(remote.address, "remote"): parse_address(remote.node, "node")
                for remote in (service.remotes if service is not None else ())
            }
            peers = frozenset(parse_address(peer, "peer") for peer in (service.peers if service is not None else ()))
            old_routes, old_peers = self._by_service.pop(service_id, ({}, frozenset()))
            if routes or peers:
                self._by_service[service_id] = (routes, peers)
            touched |= self._claim(service_id, old_routes, routes)
            self._node_users.update(peers)
            self._node_users.subtract(old_peers)
        before = {address: self.routes[address] for address in touched if address in self.routes}
        after = {address: next(reversed(self._claims[address].values())) for address in touched & self._claims.keys()}
        self._node_users.update(after.values())
        self._node_users.subtract(before.values())
        self._node_users = +self._node_users
        for address in before.keys() - after.keys():
            del self.routes[address]
        self.routes.update(after)
        nodes_after = self._node_users.keys()
        return RouteDelta(
            routes_set={address: node for address, node in after.items() if before.get(address) != node},
            routes_removed={address: node for address, node in before.items() if address not in after},
            nodes_added=frozenset(nodes_after - nodes_before),
            nodes_removed=frozenset(nodes_before - nodes_after),
        )

    def _claim(self, service_id: str, old: Mapping[bytes, bytes], new: Mapping[bytes, bytes]) -> set[bytes]:
        """Replaces a service's claims and returns the affected addresses."""
        touched = {address for address in old.keys() | new.keys() if old.get(address) != new.get(address)}
        for address in touched:
            claims = self._claims.setdefault(address, {})
            claims.pop(service_id, None)
            if address in new:
                claims[service_id] = new[address]
            if not claims:
                del self._claims[address]
        return touched

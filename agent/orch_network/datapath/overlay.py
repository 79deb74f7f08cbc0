"""Connects a network's router to the routers on other nodes, through a VXLAN device.

Each remote task has a route. Each remote node has a neighbour entry, a forwarding (FDB) entry whose MAC is derived from
the node's address, and a route for replies to routing mesh clients. Nothing is learned from traffic.

The underlay's address family is independent of the network's. A node therefore has an alias, an address that represents
the node, in each family of the network. The alias is the next hop to the node's tasks, and the source address of the
connections that the node forwards.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterator, Sequence
from hashlib import blake2b
from itertools import chain

from orch_network import limits
from orch_network.addresses import IPV6, Family, family_of, format_address, mac_of, parse_address
from orch_network.datapath.remotes import Remotes, RouteDelta
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel import vxlan
from orch_network.kernel.netlink import NetlinkSocket, Request
from orch_network.protocol import Network

#: The routing table with the routes to other nodes through the overlay. Only replies use it, so a task that connects to
#: a node's address reaches the node itself rather than its router.
MESH_TABLE = 101


def node_alias(node: bytes, family: Family) -> bytes:
    """Returns the address that represents a node inside an overlay network of the given address family.

    If the node's underlay address is in that family, it is the alias. An IPv4 address gets a fixed prefix on an IPv6
    network. An IPv6 address is hashed into the reserved range 240.0.0.0/4 on an IPv4 network, where two aliases collide
    in about one in 50,000 clusters of 100 nodes.
    """
    if len(node) == family.size_bytes:
        return node
    if family is IPV6:
        return limits.NODE_ALIAS_PREFIX6 + node
    number = int.from_bytes(blake2b(node, digest_size=4).digest(), "big")
    return (0xF0000000 + number % 0x0F000000).to_bytes(4, "big")


class Overlay:
    """The VXLAN side of a router: the routes, neighbours and forwarding entries that lead to other nodes.

    ``index`` is the interface index of the VXLAN device, or 0 if the router has no such device.
    """

    def __init__(self, network: Network, families: Sequence[Family]) -> None:
        self._families = families
        self.remotes = Remotes()
        self.index = 0
        self._stale_routes: dict[bytes, bytes] = {}
        self._stale_nodes: set[bytes] = set()
        self.configure(network)

    def configure(self, network: Network) -> None:
        """Sets ``desired`` to the network's VXLAN settings, or to None if the network is local to the node."""
        self.desired: vxlan.Vxlan | None = None
        if network.vni:
            self.desired = vxlan.Vxlan(network.vni, parse_address(network.underlay, "underlay"), network.vxlan_port)

    def _route(self, address: bytes, node: bytes) -> rt.Route:
        family = family_of(address)
        return rt.Route(address, family.bits, self.index, node_alias(node, family))

    def _reply_routes(self, node: bytes) -> list[rt.Route]:
        return [
            rt.Route(node_alias(node, family), family.bits, self.index, table=MESH_TABLE) for family in self._families
        ]

    def _neighbours(self, node: bytes) -> list[rt.Neighbour]:
        return [rt.Neighbour(self.index, node_alias(node, family), mac_of(node)) for family in self._families]

    def _forwarding(self, node: bytes) -> vxlan.Forwarding:
        return vxlan.Forwarding(self.index, mac_of(node), node)

    # ---- changes ---------------------------------------------------------------------------------------------------
    def add_routes(self, delta: RouteDelta, local: Container[bytes]) -> list[Request]:
        """Returns the netlink requests that make the new remote tasks and nodes in ``delta`` reachable over VXLAN.

        ``local`` has the addresses of this node's own tasks, whose routes are not replaced.
        """
        if not self.index:
            return []
        requests: list[Request] = []
        for node in delta.nodes_added:
            requests += [rt.replace_neighbour(neighbour) for neighbour in self._neighbours(node)]
            requests.append(vxlan.replace_forwarding(self._forwarding(node)))
            requests += [rt.replace_route(route) for route in self._reply_routes(node)]
        for address, node in delta.routes_set.items():
            if address not in local:
                requests.append(rt.replace_route(self._route(address, node)))
        return requests

    def mark_routes_stale(self, delta: RouteDelta) -> None:
        """Marks the routes to removed remote tasks and nodes for later deletion by `delete_stale_routes`.

        The routes are not deleted immediately, because the load balancer may still use them briefly.
        """
        self._stale_routes.update(delta.routes_removed)
        self._stale_nodes |= delta.nodes_removed

    @property
    def stale_addresses(self) -> Collection[bytes]:
        """The addresses of removed remote tasks whose routes have not been deleted yet."""
        return self._stale_routes.keys()

    def delete_stale_routes(self) -> list[Request]:
        """Returns the netlink requests that delete the stale routes, neighbours and forwarding entries.

        These are the entries that `mark_routes_stale` has marked, for removed remote tasks and unused nodes. The marks
        are cleared.
        """
        # An address or a node may have come back into use since it was marked as stale.
        routes = {address: node for address, node in self._stale_routes.items() if address not in self.remotes.routes}
        nodes = [node for node in self._stale_nodes if node not in self.remotes.nodes]
        self._stale_routes = {}
        self._stale_nodes = set()
        if not self.index:
            return []
        requests = [rt.delete_route(self._route(address, node)) for address, node in routes.items()]
        for node in nodes:
            requests += [rt.delete_route(route) for route in self._reply_routes(node)]
            requests.append(vxlan.delete_forwarding(self._forwarding(node)))
            requests += [rt.delete_neighbour(neighbour) for neighbour in self._neighbours(node)]
        return requests

    def restore_route(self, address: bytes) -> list[Request]:
        """Returns the netlink request that routes a detached local task's address to the remote task that now has it.

        The list is empty if no task on another node has the address.
        """
        node = self.remotes.routes.get(address)
        return [rt.replace_route(self._route(address, node))] if node is not None and self.index else []

    # ---- reconciliation --------------------------------------------------------------------------------------------
    # The `desired_*` methods take a snapshot of the state when they are called, and then build the entries lazily.
    # Their results include the stale entries that have not been deleted yet.
    def _nodes(self) -> set[bytes]:
        return self._stale_nodes.union(self.remotes.nodes) if self.index else set()

    def desired_routes(self, local: Container[bytes]) -> Iterator[rt.Route]:
        """Returns the routes to remote tasks and nodes that the VXLAN device should have.

        Addresses in ``local`` belong to this node's own tasks, and get no such route.
        """
        routes = (self._stale_routes | self.remotes.routes) if self.index else {}
        to_tasks = (self._route(address, node) for address, node in routes.items() if address not in local)
        return chain(chain.from_iterable(map(self._reply_routes, self._nodes())), to_tasks)

    def desired_neighbours(self) -> Iterator[rt.Neighbour]:
        """Returns the neighbour entries that the VXLAN device should have, one per remote node and address family."""
        return chain.from_iterable(map(self._neighbours, self._nodes()))

    def desired_forwarding(self) -> Iterator[vxlan.Forwarding]:
        """Returns the forwarding (FDB) entries that the VXLAN device should have, one per remote node."""
        return map(self._forwarding, self._nodes())

    def repair_forwarding(self, link: NetlinkSocket) -> list[tuple[str, str]]:
        """Adds the missing forwarding (FDB) entries of the VXLAN device, and deletes the stale entries.

        Returns a (kind, detail) pair for each repair.
        """
        if not self.index:
            return []
        read = (vxlan.read_forwarding(body) for body in link.dump(vxlan.list_forwarding()))
        current = {entry for entry in read if entry is not None and entry.link == self.index}
        desired = set(self.desired_forwarding())
        link.execute([vxlan.delete_forwarding(entry) for entry in current - desired])
        link.execute([vxlan.replace_forwarding(entry) for entry in desired - current])
        missing = [
            ("overlay-forwarding", f"no FDB entry for {format_address(entry.node)}") for entry in desired - current
        ]
        return missing + [
            ("stale-forwarding", f"the FDB entry for {format_address(entry.node)} was stale")
            for entry in current - desired
        ]

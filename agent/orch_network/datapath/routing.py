"""Reconciles a router's addresses, routes, routing rules and neighbours."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import batched, chain

from orch_network import limits
from orch_network.addresses import IPV6, Family, Subnet, family_of, format_address
from orch_network.datapath.address_family import FamilyState
from orch_network.datapath.overlay import MESH_TABLE, Overlay
from orch_network.datapath.rules.router import MESH_REPLY_MARK, REPLY_MARK
from orch_network.datapath.task_link import TaskLink
from orch_network.datapath.uplink import Uplink
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel import vxlan
from orch_network.kernel.netlink import NetlinkSocket

#: The priority of the routing rule, and the number of the table, that send replies to external clients through the
#: uplink.
_REPLY_RULE, _REPLY_TABLE = 100, 100
#: The priority of the routing rule for replies to clients that connected through another node.
_MESH_RULE = 101
#: A list of repairs, each a pair of its kind and a description.
type Repairs = list[tuple[str, str]]
#: The number of table entries that `Routing.check_tables` handles in one step, which takes a few milliseconds.
_ENTRIES_PER_STEP = 256


class Routing:
    """Checks and repairs the addresses, routes, routing rules and neighbours in a router's namespace.

    Args:
        link: A netlink socket in the namespace.
        family_states: The router's state for each address family.
        uplink: The router's link to the host.
        overlay: The router's connection to other nodes.
        tasks: A live view of the attached tasks' links, by task ID.
    """

    def __init__(
        self,
        link: NetlinkSocket,
        family_states: Sequence[FamilyState],
        uplink: Uplink,
        overlay: Overlay,
        tasks: Mapping[str, TaskLink],
    ) -> None:
        self._link = link
        self._family_states = family_states
        self._uplink = uplink
        self._overlay = overlay
        self._tasks = tasks
        self._blocked: frozenset[Subnet] = frozenset()
        #: For each family, the hash of the last route dump that matched the desired state.
        self._verified_hashes: dict[Family, int] = {}

    def invalidate(self) -> None:
        """Makes the next `check_tables` compare all routes again. Call it whenever the desired routes change."""
        # Replace the dictionary instead of clearing it, so that a check in progress stores its outdated result in the
        # old dictionary.
        self._verified_hashes = {}

    def block(self, subnets: frozenset[Subnet]) -> None:
        """Installs unreachable routes for exactly these subnets, so that the router never forwards them to the host.

        The subnets may overlap the network's own subnets, because the routes to tasks are more specific.
        """
        if subnets == self._blocked:
            return
        self.invalidate()
        added: list[rt.Route] = []
        removed: list[rt.Route] = []
        for state in self._family_states:
            added += _unreachable_routes(subnets - self._blocked, state.family)
            removed += _unreachable_routes(self._blocked - subnets - set(state.subnets), state.family)
        # A merged route may replace several old routes. Add it first, so that their addresses stay blocked even if
        # adding fails.
        self._link.execute([rt.replace_route(route) for route in added])
        self._blocked = subnets
        self._link.execute([rt.delete_route(route) for route in removed])

    def check_tables(self) -> Generator[None, None, bool]:
        """Checks in small steps whether the routes, neighbours and forwarding entries match the desired state.

        The generator yields between steps, so that the event loop stays responsive, and returns True if everything
        matches. Each table is compared with the desired state at the time of its dump, so changes between steps do no
        harm.
        """
        for state in self._family_states:
            bodies = self._link.dump(rt.list_routes(state.family))
            digest = hash(b"".join(bodies))
            verified = self._verified_hashes  # keep a reference, as `invalidate` may replace it between steps
            if verified.get(state.family) != digest:
                routes = self._desired_routes(state, rt.links_by_name(self._link))
                if not (yield from _are_equal(map(rt.read_route, bodies), routes)):
                    return False
                verified[state.family] = digest
            yield
            neighbours = map(rt.read_neighbour, self._link.dump(rt.list_neighbours(state.family)))
            desired = self._desired_neighbours(state.family, rt.links_by_name(self._link))
            if not (yield from _are_equal(neighbours, desired)):
                return False
        read = map(vxlan.read_forwarding, self._link.dump(vxlan.list_forwarding()))
        entries = (entry for entry in read if entry is not None and entry.link == self._overlay.index)
        return (yield from _are_equal(entries, self._overlay.desired_forwarding()))

    def repair(self, links: Mapping[str, rt.Link], *, tables: bool) -> Repairs:
        """Restores the router's addresses and routing rules, and returns a (kind, detail) pair for each repair.

        Args:
            links: The links in the router's namespace, by name.
            tables: Whether to repair the large tables too: routes, neighbours and forwarding entries.
        """
        repairs: Repairs = []
        for state in self._family_states:
            repairs += self._repair_addresses(state, links)
            if tables:
                repairs += self._repair_routes(state, links)
            repairs += self._repair_rules(state.family)
            if tables:
                repairs += self._repair_neighbours(state.family, links)
        if tables:
            repairs += self._overlay.repair_forwarding(self._link)
        return repairs

    def _repair_addresses(self, state: FamilyState, links: Mapping[str, rt.Link]) -> Repairs:
        repairs, requests = [], []
        family = state.family
        current = {rt.read_address(body) for body in self._link.dump(rt.list_addresses(family))}
        desired = [("lo", state.gateway, family.bits)]
        desired += [
            (limits.ROUTER_UPLINK, address, self._uplink.prefix_length(family))
            for address in self._uplink.router_addresses(family)
        ]
        for name, address, prefix_length in desired:
            link = links.get(name)
            if link is not None and (link.index, address, prefix_length) not in current:
                requests.append(rt.add_address(link.index, address, prefix_length))
                repairs.append(("router-address", f"{name} lacked {format_address(address)}/{prefix_length}"))
        self._link.execute(requests)
        return repairs

    def _repair_routes(self, state: FamilyState, links: Mapping[str, rt.Link]) -> Repairs:
        desired = {_route_key(route): route for route in self._desired_routes(state, links)}
        read = map(rt.read_route, self._link.dump(rt.list_routes(state.family)))
        current = {_route_key(route): route for route in read if route is not None}
        missing = [route for key, route in desired.items() if current.get(key) != route]
        stale = [route for key, route in current.items() if key not in desired]
        self._link.execute([rt.delete_route(route) for route in stale])
        self._link.execute([rt.replace_route(route) for route in missing])
        repairs = [("router-route", f"route {route.describe()} was missing or differed") for route in missing]
        return repairs + [("stale-route", f"route {route.describe()} was stale") for route in stale]

    def _desired_routes(self, state: FamilyState, links: Mapping[str, rt.Link]) -> Iterator[rt.Route]:
        routes = _unreachable_routes(self._blocked | set(state.subnets), state.family)
        uplink = links.get(limits.ROUTER_UPLINK)
        if uplink is not None:
            outward = rt.Route(state.family.any_address, 0, uplink.index, state.next_hop)
            routes += [outward, replace(outward, table=_REPLY_TABLE)]
        indexes = {link.index for link in links.values()}
        local = {address for link in self._tasks.values() for address in link.addresses}
        routes += [route for link in self._tasks.values() if link.index in indexes for route in link.routes]
        every = chain(routes, self._overlay.desired_routes(local))
        return (route for route in every if family_of(route.destination) is state.family)

    def _repair_rules(self, family: Family) -> Repairs:
        desired = [rt.RoutingRule(_REPLY_RULE, _REPLY_TABLE, mark=REPLY_MARK)]
        if self._overlay.desired is not None:
            desired.append(rt.RoutingRule(_MESH_RULE, MESH_TABLE, mark=MESH_REPLY_MARK))
        priorities = {rt.read_rule_priority(body) for body in self._link.dump(rt.list_rules(family))}
        missing = [rule for rule in desired if rule.priority not in priorities]
        self._link.execute([rt.add_rule(family, rule) for rule in missing])
        return [("router-rule", f"routing rule {rule.priority} was missing") for rule in missing]

    def _desired_neighbours(self, family: Family, links: Mapping[str, rt.Link]) -> Iterator[rt.Neighbour]:
        indexes = {link.index for link in links.values()}
        desired = {neighbour for link in self._tasks.values() if link.index in indexes for neighbour in link.neighbours}
        uplink = links.get(limits.ROUTER_UPLINK)
        if uplink is not None and self._family_states[-1].family is IPV6:
            desired.add(rt.Neighbour(uplink.index, self._uplink.node_address(IPV6), self._uplink.node_mac))
        return (
            each for each in chain(desired, self._overlay.desired_neighbours()) if family_of(each.address) is family
        )

    def _repair_neighbours(self, family: Family, links: Mapping[str, rt.Link]) -> Repairs:
        desired = set(self._desired_neighbours(family, links))
        read = (rt.read_neighbour(body) for body in self._link.dump(rt.list_neighbours(family)))
        current = {neighbour for neighbour in read if neighbour is not None}
        own = {link.index for name, link in links.items() if name.startswith(limits.TASK_LINK_PREFIX)}
        if self._overlay.index:
            own.add(self._overlay.index)
        desired_keys = {(neighbour.link, neighbour.address) for neighbour in desired}
        stale = [
            neighbour
            for neighbour in current
            if neighbour.link in own and (neighbour.link, neighbour.address) not in desired_keys
        ]
        missing = desired - current
        self._link.execute([rt.delete_neighbour(neighbour) for neighbour in stale])
        self._link.execute([rt.replace_neighbour(neighbour) for neighbour in missing])
        repairs = [
            ("router-neighbour", f"neighbour {format_address(each.address)} was missing or differed")
            for each in missing
        ]
        return repairs + [("stale-neighbour", f"neighbour {format_address(each.address)} was stale") for each in stale]


def _are_equal[T](current: Iterable[T | None], desired: Iterable[T]) -> Generator[None, None, bool]:
    """Returns whether the current and the desired entries of a table are the same, and yields between small steps.

    Entries are compared by hash. None in ``current`` represents an entry that orch did not create, and is ignored.
    """
    current_hashes = yield from _hash_in_steps(current)
    desired_hashes = yield from _hash_in_steps(desired)
    return current_hashes == desired_hashes


def _hash_in_steps(entries: Iterable[object]) -> Generator[None, None, set[int]]:
    hashes: set[int] = set()
    for step in batched(entries, _ENTRIES_PER_STEP, strict=False):
        hashes.update(hash(entry) for entry in step if entry is not None)
        yield
    return hashes


def _unreachable_routes(subnets: frozenset[Subnet], family: Family) -> list[rt.Route]:
    return [
        rt.Route(subnet.network, subnet.prefix_length, kind=rt.RTN_UNREACHABLE)
        for subnet in subnets
        if family_of(subnet.network) is family
    ]


def _route_key(route: rt.Route) -> tuple[bytes, int, int]:
    return route.destination, route.prefix_length, route.table

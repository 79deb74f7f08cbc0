"""Reconciles a router's addresses, routes, routing rules and neighbours."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from orch_network import limits
from orch_network.addresses import IPV6, Family, Subnet, family_of, format_address
from orch_network.datapath.address_family import Side, Uplink
from orch_network.datapath.overlay import MESH_TABLE, Overlay
from orch_network.datapath.rules import ANSWER_MARK, MESH_ANSWER_MARK
from orch_network.datapath.task_link import TaskLink
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NetlinkSocket

#: The routing rule and table that send replies to external clients through the uplink.
_ANSWER_RULE, _ANSWER_TABLE = 100, 100
#: The routing rule for replies to clients that connected through another node.
_MESH_RULE = 101
#: Repairs as (kind, detail).
Found = list[tuple[str, str]]


class Routing:
    """The routing state of a router's namespace.

    Args:
        link: A netlink socket in the namespace.
        sides: The state of each address family.
        uplink: The link to the node.
        overlay: The connection to other nodes.
        tasks: A live view of the attached tasks' links, by task ID.
    """

    def __init__(
        self,
        link: NetlinkSocket,
        sides: Sequence[Side],
        uplink: Uplink,
        overlay: Overlay,
        tasks: Mapping[str, TaskLink],
    ) -> None:
        self._link = link
        self._sides = sides
        self._uplink = uplink
        self._overlay = overlay
        self._tasks = tasks
        self._blocked: frozenset[Subnet] = frozenset()
        #: For each family, the hash of the last route dump that matched the desired state.
        self._seen: dict[Family, int] = {}

    def distrust(self) -> None:
        """Forces a full route comparison at the next repair. Call it when the desired routes change."""
        self._seen.clear()

    def block(self, subnets: frozenset[Subnet]) -> None:
        """Replaces the unreachable subnets. Routes to tasks are more specific, so subnets may overlap."""
        if subnets == self._blocked:
            return
        before, self._blocked = self._blocked, subnets
        self.distrust()
        for side in self._sides:
            added = _unreachable_routes(subnets - before, side.family)
            removed = _unreachable_routes(before - subnets - set(side.subnets), side.family)
            self._link.execute([*map(rt.replace_route, added), *map(rt.delete_route, removed)])

    def repair(self, links: Mapping[str, rt.Link]) -> Found:
        """Runs one repair pass. ``links`` holds the namespace's links by name."""
        found: Found = []
        for side in self._sides:
            found += self._repair_addresses(side, links)
            found += self._repair_routes(side, links)
            found += self._repair_rules(side.family)
            found += self._repair_neighbours(side.family, links)
        return found

    def _repair_addresses(self, side: Side, links: Mapping[str, rt.Link]) -> Found:
        found, requests = [], []
        family = side.family
        present = {rt.read_address(body) for body in self._link.dump(rt.list_addresses(family))}
        wanted = (
            ("lo", side.gateway, family.bits),
            (limits.ROUTER_UPLINK, side.uplink_address, self._uplink.prefix_length(family)),
        )
        for name, address, prefix_length in wanted:
            link = links.get(name)
            if link is not None and (link.index, address, prefix_length) not in present:
                requests.append(rt.add_address(link.index, address, prefix_length))
                found.append(("router-address", f"{name} lacked {format_address(address)}/{prefix_length}"))
        self._link.execute(requests)
        return found

    def _repair_routes(self, side: Side, links: Mapping[str, rt.Link]) -> Found:
        bodies = self._link.dump(rt.list_routes(side.family))
        # Comparing 10,000 routes takes 0.1 s, so skip it if the dump has not changed.
        digest = hash(b"".join(bodies))
        if self._seen.get(side.family) == digest:
            return []
        wanted = {_route_key(route): route for route in self._wanted_routes(side, links)}
        read = map(rt.read_route, bodies)
        present = {_route_key(route): route for route in read if route is not None}
        missing = [route for key, route in wanted.items() if present.get(key) != route]
        stale = [route for key, route in present.items() if key not in wanted]
        if not missing and not stale:
            self._seen[side.family] = digest
            return []
        self._link.execute([rt.delete_route(route) for route in stale])
        self._link.execute([rt.replace_route(route) for route in missing])
        return [("router-route", f"route {route.describe()} was missing or differed") for route in missing] + [
            ("stale-route", f"route {route.describe()} was stale") for route in stale
        ]

    def _wanted_routes(self, side: Side, links: Mapping[str, rt.Link]) -> list[rt.Route]:
        routes = _unreachable_routes(self._blocked | set(side.subnets), side.family)
        uplink = links.get(limits.ROUTER_UPLINK)
        if uplink is not None:
            outward = rt.Route(side.family.any_address, 0, uplink.index, side.next_hop)
            routes += [outward, replace(outward, table=_ANSWER_TABLE)]
        indexes = {link.index for link in links.values()}
        local = {address for link in self._tasks.values() for address in link.addresses}
        routes += self._overlay.wanted_routes(local)
        routes += [route for link in self._tasks.values() if link.index in indexes for route in link.routes]
        return [route for route in routes if family_of(route.destination) is side.family]

    def _repair_rules(self, family: Family) -> Found:
        wanted = [rt.RoutingRule(_ANSWER_RULE, _ANSWER_TABLE, mark=ANSWER_MARK)]
        if self._overlay.wanted is not None:
            wanted.append(rt.RoutingRule(_MESH_RULE, MESH_TABLE, mark=MESH_ANSWER_MARK))
        priorities = {rt.read_rule_priority(body) for body in self._link.dump(rt.list_rules(family))}
        missing = [rule for rule in wanted if rule.priority not in priorities]
        self._link.execute([rt.add_rule(family, rule) for rule in missing])
        return [("router-rule", f"routing rule {rule.priority} was missing") for rule in missing]

    def _wanted_neighbours(self, links: Mapping[str, rt.Link]) -> set[rt.Neighbour]:
        indexes = {link.index for link in links.values()}
        wanted = {each for link in self._tasks.values() if link.index in indexes for each in link.neighbours}
        uplink = links.get(limits.ROUTER_UPLINK)
        if uplink is not None and self._sides[-1].family is IPV6:
            wanted.add(rt.Neighbour(uplink.index, self._uplink.node_address(IPV6), self._uplink.node_mac))
        return wanted | self._overlay.wanted_neighbours()

    def _repair_neighbours(self, family: Family, links: Mapping[str, rt.Link]) -> Found:
        wanted = {each for each in self._wanted_neighbours(links) if family_of(each.address) is family}
        read = (rt.read_neighbour(body) for body in self._link.dump(rt.list_neighbours(family)))
        present = {neighbour for neighbour in read if neighbour is not None}
        own = {link.index for name, link in links.items() if name.startswith(limits.TASK_LINK_PREFIX)}
        own |= {self._overlay.index} - {0}
        wanted_places = {(neighbour.link, neighbour.address) for neighbour in wanted}
        stale = [
            neighbour
            for neighbour in present
            if neighbour.link in own and (neighbour.link, neighbour.address) not in wanted_places
        ]
        missing = wanted - present
        self._link.execute([rt.delete_neighbour(neighbour) for neighbour in stale])
        self._link.execute([rt.replace_neighbour(neighbour) for neighbour in missing])
        return [
            ("router-neighbour", f"neighbour {format_address(neighbour.address)} was missing or differed")
            for neighbour in missing
        ] + [("stale-neighbour", f"neighbour {format_address(neighbour.address)} was stale") for neighbour in stale]


def _unreachable_routes(subnets: frozenset[Subnet], family: Family) -> list[rt.Route]:
    return [
        rt.Route(subnet.network, subnet.prefix_length, kind=rt.RTN_UNREACHABLE)
        for subnet in subnets
        if family_of(subnet.network) is family
    ]


def _route_key(route: rt.Route) -> tuple[bytes, int, int]:
    return route.destination, route.prefix_length, route.table

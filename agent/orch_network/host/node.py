"""Manages the host namespace: uplinks to the routers, published ports and masquerading."""

from __future__ import annotations

import errno
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping

from orch_kernel import KernelError
from orch_network import limits
from orch_network.addresses import IPV4, IPV6, Family, Subnet, family_of, mac_of, parse_address, short_digest
from orch_network.datapath import tables
from orch_network.datapath.conntrack_timeouts import raise_timeouts
from orch_network.datapath.router import Router
from orch_network.datapath.rules.node import node_ruleset
from orch_network.datapath.rules.sets import (
    NODE_DATA_PATH_PORTS,
    NODE_HOST_PORTS,
    NODE_PUBLISHED,
    NODE_PUBLISHED_AT,
    NODE_PUBLISHED_PORTS,
    NODE_PUBLISHERS,
    NODE_ROUTE_USERS,
    port_words,
)
from orch_network.datapath.rules.source_ports import spare_ports
from orch_network.datapath.tables import change_elements, repair_elements, repair_ruleset
from orch_network.datapath.uplink import Uplink
from orch_network.errors import NetworkLimitExceeded
from orch_network.host.forwarding import SYSCTLS, HostForwarding, legacy_tables, turn_on
from orch_network.host.overlay_filter import Elements, OverlayFilter
from orch_network.host.port_reservations import PortReservations, server_ports
from orch_network.kernel import conntrack, netns, vxlan
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket
from orch_network.kernel.nftables import Hook, ListedChain, Nftables
from orch_network.protocol import ForwardingMode, PublishedPort
from orch_network.proxy.config import is_fully_proxied
from orch_network.store import DesiredStateStore

_FAMILY_NAMES = {1: "inet", 2: "ip", 10: "ip6"}
_LOOPBACK6 = bytes(15) + b"\1"
_LOOPBACK = Subnet(b"\x7f\0\0\0", 8)
_UPLINK_POOLS = (
    Subnet(limits.UPLINK_POOL, limits.UPLINK_PREFIX_LENGTH),
    Subnet(limits.UPLINK_POOL6, limits.UPLINK_PREFIX_LENGTH6),
)


def uplink_name(root: str, network_id: str) -> str:
    """Returns the 12-character name of the node's end of an uplink, which is unique per root and network."""
    return limits.UPLINK_PREFIX + short_digest(f"{root}\0{network_id}".encode(), 4)


def free_uplink(used: Collection[int]) -> Uplink:
    """Returns the lowest unused subnet for an uplink."""
    for index in range(limits.MAX_NETWORKS):
        if index not in used:
            return Uplink(index)
    raise NetworkLimitExceeded(f"a node can have at most {limits.MAX_NETWORKS} networks; remove an unused one")


class NodeTable:
    """The node's ``orch`` table for one address family, including its published ports.

    ``sets`` is a live view of the desired elements of its other sets.
    """

    def __init__(self, nftables: Nftables, sets: Elements, forwarding: HostForwarding) -> None:
        self._nftables = nftables
        self._sets = sets
        self._family = nftables.family
        self._forwarding = forwarding
        self._elements: dict[str, dict[bytes, bytes]] = _empty_maps()
        #: How many elements of the maps need each element of the sets of ports.
        self._port_uses = _count_ports({})
        #: UDP ports that were opened, closed or moved since their flows were last examined.
        self._redirected_ports: set[int] = set()
        #: Whether UDP flows may have missed a change of any port, because of a restart, a repair or a new data path.
        self._doubts_all_ports = True
        self._spare_ports = spare_ports(())
        self._host_ports: set[int] = set()
        self._had_user_rules = False
        #: Whether the operator's chain was deleted with its rules, and has been empty since.
        self.has_lost_user_rules = False

    def _map_key(self, port: PublishedPort) -> tuple[str, bytes] | None:
        """Returns the map and key for a port, or None if it is published only in the other family."""
        words = port_words(port.protocol, port.published)
        if not port.host_ip:
            return NODE_PUBLISHED, words
        address = parse_address(port.host_ip, "host_ip")
        if family_of(address) is not self._family:
            return None
        return (NODE_PUBLISHED, words) if address == self._family.any_address else (NODE_PUBLISHED_AT, address + words)

    def _port_elements(self, port: PublishedPort, router: Router) -> dict[str, dict[bytes, bytes]]:
        """Returns a port's map element, unless its network lacks this family or the proxy handles the port."""
        map_key = self._map_key(port)
        if port.proxy_protocol or map_key is None or self._family not in router.families:
            return {}
        return {map_key[0]: {map_key[1]: router.uplink.router_address(self._family)}}

    def publish(self, ports: Iterable[PublishedPort], routers: Mapping[str, Router]) -> None:
        """Replaces all published ports."""
        before, self._elements = self._elements, _empty_maps()
        self.add_desired(ports, routers)
        self._change(before, self._elements)

    def publish_port(self, port: PublishedPort, router: Router) -> None:
        """Adds or replaces a published port."""
        changes = self._port_elements(port, router)
        if not changes:
            self.unpublish_port(port)  # the port's previous network may have had this family
        for set_name, desired in changes.items():
            elements = self._elements[set_name]
            before = {key: elements[key] for key in desired if key in elements}
            elements.update(desired)
            self._change({set_name: before}, {set_name: desired})

    def unpublish_port(self, port: PublishedPort) -> None:
        """Removes a published port."""
        set_name, key = self._map_key(port) or (NODE_PUBLISHED, b"")
        data = self._elements[set_name].pop(key, None)
        if data is not None:
            self._change({set_name: {key: data}}, {set_name: {}})

    def add_desired(self, ports: Iterable[PublishedPort], routers: Mapping[str, Router]) -> None:
        """Adds ports to the desired state. The next ``repair`` applies them."""
        for port in ports:
            for set_name, desired in self._port_elements(port, routers[port.network_id]).items():
                self._elements[set_name].update(desired)

    def _change(self, before: Mapping[str, dict[bytes, bytes]], after: Mapping[str, dict[bytes, bytes]]) -> None:
        for set_name, elements in after.items():
            for key, _ in before[set_name].items() ^ elements.items():
                if key[-8:] == port_words("udp", number := int.from_bytes(key[-4:-2], "big")):
                    self._redirected_ports.add(number)
        lost, gained = _count_ports(before), _count_ports(after)
        before, after = dict(before), dict(after)
        for set_name, uses in self._port_uses.items():
            changed = lost[set_name].keys() | gained[set_name].keys()
            before[set_name] = {port: b"" for port in changed if uses[port]}
            uses.subtract(lost[set_name])
            uses.update(gained[set_name])
            after[set_name] = {port: b"" for port in changed if uses[port]}
        self.commit(before, after)

    def commit(self, before: Mapping[str, dict[bytes, bytes]], after: Mapping[str, dict[bytes, bytes]]) -> None:
        """Applies a change of the desired elements to the kernel."""
        if after.get(NODE_DATA_PATH_PORTS):
            self._doubts_all_ports = True
        batch = self._nftables.batch("change the node's sets")
        for set_name, elements in after.items():
            change_elements(batch, set_name, before[set_name], elements)
        try:
            self._nftables.commit(batch)
        except KernelError:
            self.repair()

    def repair(self) -> list[tuple[str, str]]:
        """Repairs the table. Returns the repairs as (kind, detail)."""
        repairs = self._check_user_rules()
        self._port_uses = _count_ports(self._elements)
        self._spare_ports = self._choose_spare_ports()
        is_restricted = self._forwarding.is_restricted(self._family)
        ruleset = node_ruleset(self._family, only_own_links=is_restricted, spare=self._spare_ports)
        repairs += [("node-table", text) for text in repair_ruleset(self._nftables, ruleset)]
        ports = {set_name: dict.fromkeys(uses, b"") for set_name, uses in self._port_uses.items()}
        desired = {**self._elements, **ports, **self._sets}
        repairs += [("node-elements", text) for text in repair_elements(self._nftables, desired)]
        if repairs:
            # NAT rules only see a flow's first packet, so flows that started without them would never recover.
            conntrack.flush_untranslated(self._nftables.netlink, self._family, self._needs_translation)
            self._doubts_all_ports = True
            self._host_ports.clear()
        self.guard_host_ports()
        return repairs

    def guard_host_ports(self) -> None:
        """Keeps tasks from the ports of the host's servers, whose clients' packets they would get as replies."""
        ports = {port for port, bound in server_ports("udp").items() if not self._has_sole_publisher(port, bound)}
        keys = [port_words("udp", port) for port in ports] + [port_words("tcp", port) for port in server_ports("tcp")]
        repair_elements(self._nftables, {NODE_HOST_PORTS: dict.fromkeys(keys, b"")})

        def is_stale(original: conntrack.Direction, reply: conntrack.Direction) -> bool:
            return reply.port in ports and _is_uplink(original.source) and reply.destination != original.source

        if added := ports - self._host_ports:
            conntrack.flush_udp(self._nftables.netlink, self._family, added, is_stale)
        self._host_ports = ports

    def _choose_spare_ports(self) -> range:
        return spare_ports(self._port_uses[NODE_PUBLISHED_PORTS].elements())

    def _has_sole_publisher(self, port: int, bound: Iterable[bytes]) -> bool:
        """Returns whether one network publishes a UDP port at all addresses of this family where it is bound."""
        words, at_address = port_words("udp", port), self._elements[NODE_PUBLISHED_AT]
        routers = {at_address.get(address + words) for address in bound if family_of(address) is self._family}
        return words in self._elements[NODE_PUBLISHED] or (len(routers) == 1 and None not in routers)

    def _check_user_rules(self) -> list[tuple[str, str]]:
        """Notices that a firewall reload has deleted the operator's rules. It may mean to, so they stay deleted."""
        had_rules = self._had_user_rules
        self._had_user_rules = limits.USER_CHAIN in self._nftables.rule_comments(limits.TABLE)
        if self._had_user_rules:
            self.has_lost_user_rules = False
        elif had_rules and limits.USER_CHAIN not in self._nftables.chains(limits.TABLE):
            self.has_lost_user_rules = True
            return [("user-rules", ": ".join(_lost_rules_warning(self._family)))]
        return []

    def flush_redirected_flows(self, local_addresses: Callable[[Family], Collection[bytes]]) -> int:
        """Deletes the UDP flows that no longer lead where their port does, and returns their number."""
        if self._spare_ports != self._choose_spare_ports():
            self.repair()
        ports = None if self._doubts_all_ports else self._redirected_ports
        if ports is not None and not ports:
            return 0
        self.guard_host_ports()
        local = local_addresses(self._family)

        def router_of(flow: conntrack.Direction) -> bytes | None:
            if flow.destination not in local and flow.destination not in _LOOPBACK:
                return None
            port = port_words("udp", flow.port)
            at_address = self._elements[NODE_PUBLISHED_AT].get(flow.destination + port)
            return at_address or self._elements[NODE_PUBLISHED].get(port)

        def is_stale(original: conntrack.Direction, reply: conntrack.Direction) -> bool:
            if port_words("udp", reply.port) in self._sets[NODE_DATA_PATH_PORTS] and _is_uplink(original.source):
                return True  # a task sent from this port before the nodes used it
            own = int.from_bytes(original.source_port, "big")
            is_publisher = self._port_uses[NODE_PUBLISHERS][original.source + port_words("udp", own)]
            if is_publisher and own != reply.port and own in self._redirected_ports:
                return True  # a server sent before its port was published, and got another one
            if router := router_of(original):
                return reply.source != router
            if router := router_of(reply):  # the port's previous user sent first, so its peer's datagrams are replies
                was_remapped = original.source in local and own != reply.port  # by the kernel, after a collision
                return original.source != router and not was_remapped
            return reply.source != original.destination and _is_uplink(reply.source)

        count = conntrack.flush_udp(self._nftables.netlink, self._family, ports, is_stale)
        self._redirected_ports.clear()
        self._doubts_all_ports = False
        return count

    def _needs_translation(self, flow: conntrack.Direction) -> bool:
        port = flow.protocol.ljust(4, b"\0") + flow.destination_port.ljust(4, b"\0")
        return (
            port in self._elements[NODE_PUBLISHED]
            or flow.destination + port in self._elements[NODE_PUBLISHED_AT]
            or _is_uplink(flow.source)
        )


def _count_ports(maps: Mapping[str, Mapping[bytes, bytes]]) -> dict[str, Counter[bytes]]:
    """Counts the elements that the maps need in each set of ports. Their keys end with the protocol and port."""
    ports = [(router, key[-8:]) for elements in maps.values() for key, router in elements.items()]
    return {
        NODE_PUBLISHED_PORTS: Counter(port for _, port in ports),
        NODE_PUBLISHERS: Counter(router + port for router, port in ports),
    }


def _is_uplink(address: bytes) -> bool:
    return any(address in pool for pool in _UPLINK_POOLS)


def _lost_rules_warning(family: Family) -> tuple[str, str]:
    return (
        f"your rules in chain {limits.USER_CHAIN} of table {_FAMILY_NAMES[family.number]} {limits.TABLE} were deleted",
        "they no longer filter traffic; put them into the file that the firewall loads, such as /etc/nftables.conf",
    )


def _empty_maps() -> dict[str, dict[bytes, bytes]]:
    return {NODE_PUBLISHED: {}, NODE_PUBLISHED_AT: {}}


class HostNetwork:
    """The uplinks and ``orch`` tables in the namespace where the process was started.

    IPv6 is set up when the first network or peer needs it, or when its forwarding is restricted.
    """

    def __init__(self, store: DesiredStateStore) -> None:
        self._link = NetlinkSocket(NETLINK_ROUTE)
        self._nftables = Nftables()
        self._route_users: dict[bytes, bytes] = {}
        self._forwarding = HostForwarding(store, self._nftables)
        self.overlay_filter = OverlayFilter(self._change_overlay_filter)
        #: Until the first repair, the desired state is still being loaded, and the kernel keeps what it has.
        self._is_loading = True
        self._tables = {IPV4: self._new_table(IPV4)}
        if self._forwarding.is_restricted(IPV6):
            self._add_ipv6()
        self.reservations = PortReservations()

    def close(self) -> None:
        """Closes the sockets."""
        self._link.close()
        self._nftables.close()

    # ---- forwarding ------------------------------------------------------------------------------------------------
    def set_forwarding(self, mode: ForwardingMode) -> None:
        """Applies the operator's choice of whose packets the host forwards."""
        self._forwarding.set_mode(mode)
        if self._forwarding.is_restricted(IPV6):
            self._add_ipv6()
        self._nftables.invalidate()
        self.repair_table()

    def _ensure_forwarding(self, family: Family) -> bool:
        """Turns on forwarding, after the rules that restrict it. Returns whether it was off."""
        if netns.read_sysctl(SYSCTLS[family]) == "1":
            return False
        self._forwarding.claim(family)
        self._nftables.invalidate()
        self._tables[family].repair()
        turn_on(family)
        return True

    # ---- uplinks ---------------------------------------------------------------------------------------------------
    def connect(self, router: Router) -> None:
        """Creates a router's uplink, replacing any leftover link of the same name."""
        if router.has_ipv6 and IPV6 not in self._tables:
            self._add_ipv6()
            self._tables[IPV6].repair()
        if router.has_ipv6:
            self._ensure_forwarding(IPV6)
        near = rt.LinkEnd(router.link_name, router.uplink.node_mac)
        far = rt.LinkEnd(limits.ROUTER_UPLINK, router.uplink.router_mac, netns_fd=router.fd)
        create = rt.create_veth(near, far, router.network.mtu)
        try:
            self._link.execute([create])
        except KernelError as failure:
            if failure.number != errno.EEXIST:
                raise
            self._link.execute([rt.delete_link(router.link_name), create])
        self._configure(router, self._index(router.link_name))

    def _add_ipv6(self) -> None:
        if IPV6 not in self._tables:
            self._tables[IPV6] = self._new_table(IPV6)
            self._nftables.invalidate()

    def _new_table(self, family: Family) -> NodeTable:
        sets = {NODE_ROUTE_USERS: self._route_users, **self.overlay_filter.elements[family]}
        return NodeTable(self._nftables.for_family(family), sets, self._forwarding)

    def _change_overlay_filter(self, family: Family, removed: Elements, added: Elements) -> None:
        is_new = family not in self._tables
        if is_new:
            self._add_ipv6()
        if self._is_loading:
            return
        if is_new:
            self._tables[family].repair()
        else:
            self._tables[family].commit(removed, added)

    def create_vxlan(self, router: Router, vxlan_netlink: NetlinkSocket | None = None) -> None:
        """Creates or replaces a router's VXLAN device.

        Its UDP socket is in the namespace of ``vxlan_netlink``, or by default in the host namespace.
        """
        desired = router.overlay.desired
        if desired is None:
            return
        router.delete_vxlan()
        mac = mac_of(desired.local)
        request = vxlan.create(limits.OVERLAY_LINK, desired, mac, router.network.mtu, router.fd)
        (vxlan_netlink or self._link).execute([request])

    def flush_flows(self, family: Family, directions: Collection[conntrack.Direction], uplink: Uplink) -> None:
        """Deletes the host's conntrack entries for flushed router flows that used the uplink."""
        if directions:
            conntrack.flush_uplink_flows(self._nftables.netlink, family, directions, uplink.router_addresses(family))

    def flush_redirected_flows(self) -> int:
        """Makes steady UDP senders follow the ports that were opened, closed or moved. Returns the number of flows."""
        return sum(table.flush_redirected_flows(self._local_addresses) for table in self._tables.values())

    def _local_addresses(self, family: Family) -> set[bytes]:
        return {rt.read_address(body)[1] for body in self._link.dump(rt.list_addresses(family))}

    def disconnect(self, link_name: str) -> None:
        """Removes an uplink if it exists."""
        self._link.execute([rt.delete_link(link_name)])

    def _index(self, name: str) -> int:
        link = rt.links_by_name(self._link).get(name)
        if link is None:
            raise KernelError(f"find link {name}", errno.ENODEV)
        return link.index

    def _configure(self, router: Router, index: int) -> None:
        # Sysctls come first. If IPv6 is disabled on the host, the link rejects addresses until it is enabled.
        for name, value in _uplink_sysctls(router).items():
            netns.write_sysctl(name, value)
        self._link.execute(
            [
                rt.set_link_up(index, router.link_name),
                rt.set_link_mtu(index, router.link_name, router.network.mtu),
                *(rt.add_address(index, *address) for address in _uplink_addresses(router)),
                *(rt.replace_neighbour(neighbour) for neighbour in _uplink_neighbours(router, index)),
                *(rt.add_route(route) for route in _uplink_routes(router, index)),
            ]
        )

    def repair_uplinks(self, routers: Collection[Router]) -> list[tuple[str, str]]:
        """Repairs the uplinks of all routers. Returns the repairs as (kind, detail)."""
        repairs: list[tuple[str, str]] = []
        if self._ensure_forwarding(IPV4):
            repairs.append(("node-sysctl", "net.ipv4.ip_forward was off"))
        if any(router.has_ipv6 for router in routers) and self._ensure_forwarding(IPV6):
            repairs.append(("node-sysctl", "net.ipv6.conf.all.forwarding was off"))
        repairs += [("node-sysctl", f"{name} was too short") for name in raise_timeouts()]
        links = rt.links_by_name(self._link)
        current = self._read_entries()
        desired = {router.link_name: router for router in routers}
        for name in links:
            if name.startswith(limits.UPLINK_PREFIX) and name not in desired:
                self.disconnect(name)
                repairs.append(("stale-uplink", f"link {name} belongs to no network"))
        for name, router in desired.items():
            link = links.get(name)
            if link is None:
                self.connect(router)
                repairs.append(("uplink", f"uplink {name} of network {router.network.name} was missing"))
                continue
            sysctls_differ = any(netns.read_sysctl(key) != value for key, value in _uplink_sysctls(router).items())
            entries: set[object] = {(link.index, *address) for address in _uplink_addresses(router)}
            entries |= {*_uplink_neighbours(router, link.index), *_uplink_routes(router, link.index)}
            if not (link.is_up and link.mtu == router.network.mtu and entries <= current) or sysctls_differ:
                self._configure(router, link.index)
                repairs.append(("uplink", f"uplink {name} of network {router.network.name} differed"))
        return repairs

    def _read_entries(self) -> set[object]:
        """Returns the host's addresses, routes and IPv6 neighbours."""
        dump = self._link.dump
        entries: set[object] = {
            rt.read_address(body) for family in self._tables for body in dump(rt.list_addresses(family))
        }
        if IPV6 in self._tables:
            entries |= {rt.read_neighbour(body) for body in dump(rt.list_neighbours(IPV6))}
        entries |= {rt.read_route(body) for family in self._tables for body in dump(rt.list_routes(family))}
        return entries

    # ---- published ports -------------------------------------------------------------------------------------------
    def publish(self, ports: Collection[PublishedPort], routers: Mapping[str, Router]) -> None:
        """Replaces all published ports."""
        free = self._reserve(ports, routers)
        for table in self._tables.values():
            table.publish(free, routers)

    def publish_port(self, port: PublishedPort, router: Router) -> None:
        """Adds or replaces a published port."""
        if not is_fully_proxied(port, router.families) and not self.reservations.reserve(port.key, router.families):
            return
        for table in self._tables.values():
            table.publish_port(port, router)

    def unpublish_port(self, port: PublishedPort) -> None:
        """Removes a published port."""
        for table in self._tables.values():
            table.unpublish_port(port)
        self.reservations.release(port.key)

    def add_desired(self, ports: Collection[PublishedPort], routers: Mapping[str, Router]) -> None:
        """Restores the desired ports after a restart. The next ``repair_table`` applies them."""
        if any(router.has_ipv6 for router in routers.values()):
            self._add_ipv6()
        free = self._reserve(ports, routers)
        for table in self._tables.values():
            table.add_desired(free, routers)

    def _reserve(self, ports: Collection[PublishedPort], routers: Mapping[str, Router]) -> list[PublishedPort]:
        """Reserves ports and returns those that were available. The proxy reserves its own by listening."""
        nat_ports = [port for port in ports if not is_fully_proxied(port, routers[port.network_id].families)]
        self.reservations.retain(port.key for port in nat_ports)
        return [port for port in nat_ports if self.reservations.reserve(port.key, routers[port.network_id].families)]

    def retry_reservations(
        self, ports: Iterable[PublishedPort], routers: Mapping[str, Router]
    ) -> list[tuple[str, str]]:
        """Publishes ports that a host program has released, and reserves ports that the proxy has released."""
        repairs: list[tuple[str, str]] = []
        for port in ports:
            router = routers[port.network_id]
            if is_fully_proxied(port, router.families):
                continue
            had_conflict = port.key in self.reservations.conflicts
            if not self.reservations.reserve(port.key, router.families):
                for table in self._tables.values():
                    table.unpublish_port(port)  # it was open if its address cannot be reserved
            elif had_conflict:
                self.publish_port(port, router)
                repairs.append(("taken-port", f"port {port.published}/{port.protocol} became free and was published"))
        return repairs

    def allow_route_user(self, user_id: int, *, apply: bool = True) -> None:
        """Sets the only user that may connect to the routers' addresses for routes, now or at the next repair."""
        if (key := user_id.to_bytes(4, sys.byteorder)) not in self._route_users:
            self._route_users.clear()
            self._route_users[key] = b""
            self._nftables.invalidate()
            if apply:
                self.repair_table()

    def repair_table(self) -> list[tuple[str, str]]:
        """Repairs the node's tables. Returns the repairs as (kind, detail)."""
        self._is_loading = False
        if self._nftables.is_in_sync():
            return []
        with self._nftables.full_repair():
            return [repair for table in self._tables.values() for repair in table.repair()]

    def guard_host_ports(self) -> list[tuple[str, str]]:
        """Follows the host's servers. They come and go, so a change does not count as a repair."""
        for table in self._tables.values():
            table.guard_host_ports()
        return []

    def remove_table(self) -> None:
        """Removes the ``orch`` tables, including the operator's chains, and the forwarding that they restrict."""
        self._forwarding.release()
        for family in (IPV4, IPV6):
            tables.remove(self._nftables.for_family(family))

    def remove_uplinks(self) -> None:
        """Removes all uplinks."""
        self.repair_uplinks(())

    # ---- other firewalls -------------------------------------------------------------------------------------------
    def _chains(self) -> Iterable[ListedChain]:
        by_family = (self._nftables.for_family(family).all_chains() for family in self._tables)
        return dict.fromkeys(chain for chains in by_family for chain in chains)

    def firewall_warnings(self) -> list[tuple[str, str]]:
        """Returns (summary, detail) pairs for lost `user` rules, and for firewalls that may drop forwarded packets."""
        warnings = []
        for listed in self._chains():
            drops_forwarded = listed.chain.hook == Hook.FORWARD and listed.drops_by_policy
            if drops_forwarded and listed.table != limits.TABLE:
                warnings.append(_drop_policy_warning(listed))
        warnings += [_lost_rules_warning(family) for family, table in self._tables.items() if table.has_lost_user_rules]
        for family in filter(self._forwarding.is_restricted, self._tables):
            if sign := self._forwarding.other_user(family):
                warnings.append(
                    (
                        f"this node forwards {family.name} only for orch, but {sign}",
                        "if it also routes for Docker, virtual machines or a VPN, run orchd with ORCHD_FORWARDING=all",
                    )
                )
        if "filter" in legacy_tables(IPV4):
            warnings.append(
                (
                    "legacy iptables has a filter table on this node, which orch cannot read",
                    f"if its FORWARD chain drops, accept links {limits.UPLINK_PREFIX}+ there",
                )
            )
        return warnings


def _drop_policy_warning(listed: ListedChain) -> tuple[str, str]:
    table = f"{_FAMILY_NAMES.get(listed.family, '?')} {listed.table}"
    return (
        f"chain {listed.chain.name} of table {table} drops forwarded packets by policy",
        f"published ports and outgoing traffic of tasks fail unless it accepts links {limits.UPLINK_PREFIX}*",
    )


def _uplink_sysctls(router: Router) -> dict[str, str]:
    name = router.link_name
    desired = {
        # Routes the node's connections to 127.0.0.1:PORT to the router. The input chain blocks the reverse direction.
        f"ipv4/conf/{name}/route_localnet": "1",
        f"ipv4/conf/{name}/rp_filter": "0",
    }
    if router.has_ipv6:
        desired |= {f"ipv6/conf/{name}/disable_ipv6": "0", f"ipv6/conf/{name}/accept_ra": "0"}
    return desired


def _uplink_addresses(router: Router) -> list[tuple[bytes, int]]:
    """Returns the address and prefix length of the node's end in each family."""
    return [(router.uplink.node_address(family), router.uplink.prefix_length(family)) for family in router.families]


def _uplink_neighbours(router: Router, index: int) -> list[rt.Neighbour]:
    """Returns the router's static IPv6 neighbour entries, which replace neighbour discovery."""
    addresses = router.uplink.router_addresses(IPV6) if router.has_ipv6 else []
    return [rt.Neighbour(index, address, router.uplink.router_mac) for address in addresses]


def _uplink_routes(router: Router, index: int) -> list[rt.Route]:
    """Returns the uplink's routes in the local table, which outranks what DHCP or a router advertisement adds."""
    routes = [
        rt.Route(address, family.bits, index, table=rt.RT_TABLE_LOCAL)
        for family in router.families
        for address in router.uplink.router_addresses(family)
    ]
    if router.has_ipv6:  # makes [::1]:PORT work, because IPv6 has no route_localnet
        routes.append(rt.Route(_LOOPBACK6, 128, index, table=rt.RT_TABLE_LOCAL, kind=rt.RTN_LOCAL))
    return routes

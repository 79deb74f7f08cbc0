"""Keeps the host's nftables table for one address family up to date, and flushes the flows that a change makes stale.

NAT rules see only a flow's first packet. A UDP flow never closes, so a client that keeps sending would keep its old
translation after a port is opened, closed or moved. The table therefore records such ports, and then deletes their
stale conntrack entries.

Published ports are the elements of two nftables maps. Two sets are derived from these maps, for the rules in
`rules.source_ports`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial

from orch_kernel import KernelError
from orch_network import limits
from orch_network.addresses import Family, Subnet, family_of, parse_address
from orch_network.datapath.router import Router
from orch_network.datapath.rules.node import node_ruleset
from orch_network.datapath.rules.sets import (
    NODE_DATA_PATH_PORTS,
    NODE_HOST_PORTS,
    NODE_PUBLISHED,
    NODE_PUBLISHED_AT,
    NODE_PUBLISHED_PORTS,
    NODE_PUBLISHERS,
    port_of,
    port_words,
    port_words_of,
)
from orch_network.datapath.rules.source_ports import spare_ports
from orch_network.datapath.tables import change_elements, repair_elements, repair_ruleset
from orch_network.datapath.uplink import is_uplink_address
from orch_network.host.firewall_access import FirewallAccess
from orch_network.host.forwarding import HostForwarding
from orch_network.host.overlay_filter import Elements
from orch_network.host.port_reservations import server_ports
from orch_network.kernel import conntrack
from orch_network.kernel.nftables import FAMILY_NAMES, Nftables
from orch_network.protocol import PublishedPort
from orch_network.proxy.config import forwarded_families

_LOOPBACK = Subnet(b"\x7f\0\0\0", 8)


class NodeTable:
    """The host's nftables table ``orch`` for one address family, including the published ports.

    ``sets`` is a live view of the desired elements of the sets that other objects maintain, such as the set of peers.
    """

    def __init__(
        self, nftables: Nftables, sets: Elements, forwarding: HostForwarding, firewall: FirewallAccess
    ) -> None:
        self._nftables = nftables
        self._sets = sets
        self._family = nftables.family
        self._forwarding = forwarding
        self._firewall = firewall
        self._elements: dict[str, dict[bytes, bytes]] = _empty_maps()
        #: Reference counts for the two derived sets: by set name and element, how many entries of the maps of published
        #: ports need that element.
        self._port_uses = _count_ports({})
        #: UDP ports that were opened, closed or moved since their flows were last examined.
        self._redirected_ports: set[int] = set()
        #: Whether the next flush must check the UDP flows of all ports. This is necessary after a restart, a repair, or
        #: a change of the VXLAN and WireGuard ports.
        self._must_check_all_ports = True
        self._spare_ports = spare_ports(())
        self._host_ports: set[int] = set()
        self._had_user_rules = False
        #: Whether the operator's chain was deleted with its rules, and has been empty since.
        self.has_lost_user_rules = False

    def _map_key(self, port: PublishedPort) -> tuple[str, bytes] | None:
        """Returns the name of the nftables map that a published port belongs in, and the port's key in that map.

        Returns None if the port is published on a host address of the other address family.
        """
        words = port_words(port.protocol, port.published)
        if not port.host_ip:
            return NODE_PUBLISHED, words
        address = parse_address(port.host_ip, "host_ip")
        if family_of(address) is not self._family:
            return None
        if address == self._family.any_address:
            return NODE_PUBLISHED, words
        return NODE_PUBLISHED_AT, address + words

    def _port_elements(self, port: PublishedPort, router: Router) -> dict[str, dict[bytes, bytes]]:
        """Returns the nftables element that forwards a published port to its router, as {map name: {key: address}}.

        The result is empty if the port or its network does not use this address family, or if the port proxy handles
        the port.
        """
        map_key = self._map_key(port)
        if map_key is None:
            return {}
        if port.proxy_protocol or self._family not in forwarded_families(port, router.families):
            return {}
        set_name, key = map_key
        return {set_name: {key: router.uplink.router_address(self._family)}}

    def publish(self, ports: Iterable[PublishedPort], routers: Mapping[str, Router]) -> None:
        """Replaces all published ports in this table, and applies the difference to the kernel."""
        before = self._elements
        self._elements = _empty_maps()
        self.add_desired(ports, routers)
        self._change(before, self._elements)

    def publish_port(self, port: PublishedPort, router: Router) -> None:
        """Adds or replaces the DNAT entry that forwards a published port to its network's router."""
        changes = self._port_elements(port, router)
        if not changes:
            self.unpublish_port(port)  # the port's previous network may have left an entry in this family
        for set_name, desired in changes.items():
            elements = self._elements[set_name]
            before = {key: elements[key] for key in desired if key in elements}
            elements.update(desired)
            self._change({set_name: before}, {set_name: desired})

    def unpublish_port(self, port: PublishedPort) -> None:
        """Removes the DNAT entry of a published port from this table, if there is one."""
        map_key = self._map_key(port)
        if map_key is None:
            return
        set_name, key = map_key
        data = self._elements[set_name].pop(key, None)
        if data is not None:
            self._change({set_name: {key: data}}, {set_name: {}})

    def add_desired(self, ports: Iterable[PublishedPort], routers: Mapping[str, Router]) -> None:
        """Adds published ports to the table's desired state without changing the kernel.

        The next ``repair`` does that.
        """
        for port in ports:
            for set_name, desired in self._port_elements(port, routers[port.network_id]).items():
                self._elements[set_name].update(desired)

    def _change(self, before: Mapping[str, dict[bytes, bytes]], after: Mapping[str, dict[bytes, bytes]]) -> None:
        """Applies a change of the nftables maps of published ports to the kernel, and updates the derived sets.

        It also records the affected UDP ports, so that their stale flows are flushed later.
        """
        for set_name, elements in after.items():
            for key, _ in before[set_name].items() ^ elements.items():
                number = port_of(key)
                if port_words_of(key) == port_words("udp", number):
                    self._redirected_ports.add(number)
        lost = _count_ports(before)
        gained = _count_ports(after)
        # A port is in a derived set for as long as any element of the maps uses it.
        sets_before = {}
        sets_after = {}
        for set_name, uses in self._port_uses.items():
            changed = lost[set_name].keys() | gained[set_name].keys()
            sets_before[set_name] = {port: b"" for port in changed if uses[port]}
            uses.subtract(lost[set_name])
            uses.update(gained[set_name])
            sets_after[set_name] = {port: b"" for port in changed if uses[port]}
        self.commit({**before, **sets_before}, {**after, **sets_after})

    def commit(self, before: Mapping[str, dict[bytes, bytes]], after: Mapping[str, dict[bytes, bytes]]) -> None:
        """Changes elements of the table's sets from ``before`` to ``after`` in one nftables transaction.

        Both arguments map set names to elements. If the kernel rejects the change, the whole table is repaired instead.
        """
        if after.get(NODE_DATA_PATH_PORTS):
            self._must_check_all_ports = True
        batch = self._nftables.batch("change the node's sets")
        for set_name, elements in after.items():
            change_elements(batch, set_name, before[set_name], elements)
        try:
            self._nftables.commit(batch)
        except KernelError:
            self.repair()  # a firewall reload may have deleted the sets or elements that the change expects

    def repair(self) -> list[tuple[str, str]]:
        """Restores the table's rules and set elements to the desired state.

        Returns a (kind, detail) pair for each repair.
        """
        repairs = self._check_user_rules()
        self._port_uses = _count_ports(self._elements)
        self._spare_ports = self._choose_spare_ports()
        ruleset = node_ruleset(
            self._family,
            only_own_links=self._forwarding.is_restricted(self._family),
            also_translated=self._forwarding.allows_translated,
            spare=self._spare_ports,
        )
        repairs += [("node-table", text) for text in repair_ruleset(self._nftables, ruleset)]
        ports = {set_name: dict.fromkeys(uses, b"") for set_name, uses in self._port_uses.items()}
        desired = {**self._elements, **ports, **self._sets}
        repairs += [("node-elements", text) for text in repair_elements(self._nftables, desired)]
        if repairs:
            # NAT rules only see a flow's first packet, so flows that started without them would never recover.
            conntrack.flush_untranslated(self._nftables.netlink, self._family, self._needs_translation)
            self._must_check_all_ports = True
            self._host_ports.clear()
        self.refresh_host_ports()
        self._firewall.update_marks(self._family)
        return repairs

    def refresh_host_ports(self) -> None:
        """Updates the set of the ports of host servers, which tasks may not use as their source port.

        A task that sent from such a port would receive the packets of the server's clients as replies. If a UDP port is
        new in the set, the existing flows of tasks from that port are flushed.
        """
        ports = {port for port, bound in server_ports("udp").items() if not self._has_sole_publisher(port, bound)}
        keys = [port_words("udp", port) for port in ports] + [port_words("tcp", port) for port in server_ports("tcp")]
        repair_elements(self._nftables, {NODE_HOST_PORTS: dict.fromkeys(keys, b"")})

        def is_stale(original: conntrack.Direction, reply: conntrack.Direction) -> bool:
            is_masqueraded_task = is_uplink_address(original.source) and reply.destination != original.source
            return is_masqueraded_task and reply.port in ports

        if added := ports - self._host_ports:
            conntrack.flush_udp(self._nftables.netlink, self._family, added, is_stale)
        self._host_ports = ports

    def _choose_spare_ports(self) -> range:
        return spare_ports(self._port_uses[NODE_PUBLISHED_PORTS].elements())

    def _has_sole_publisher(self, port: int, bound: Iterable[bytes]) -> bool:
        """Returns whether a single network publishes this UDP port on all the host addresses in ``bound``.

        ``bound`` has the addresses of the host's sockets on that port. Only addresses of this table's family count.
        """
        words = port_words("udp", port)
        if words in self._elements[NODE_PUBLISHED]:
            return True
        at_address = self._elements[NODE_PUBLISHED_AT]
        routers = {at_address.get(address + words) for address in bound if family_of(address) is self._family}
        return len(routers) == 1 and None not in routers

    def _check_user_rules(self) -> list[tuple[str, str]]:
        """Detects that a firewall reload has deleted the chain with the operator's own rules.

        It updates `has_lost_user_rules`, and returns a (kind, detail) pair when the loss is first noticed. The rules
        are not restored, because the deletion may have been intended.
        """
        had_rules = self._had_user_rules
        self._had_user_rules = limits.USER_CHAIN in self._nftables.rule_comments(limits.TABLE)
        if self._had_user_rules:
            self.has_lost_user_rules = False
        elif had_rules and limits.USER_CHAIN not in self._nftables.chains(limits.TABLE):
            self.has_lost_user_rules = True
            return [("user-rules", ": ".join(lost_user_rules(self._family)))]
        return []

    def flush_redirected_flows(self, local_addresses: Callable[[Family], Collection[bytes]]) -> int:
        """Deletes the host's conntrack entries for UDP flows whose NAT no longer matches the published ports.

        Returns the number of deleted entries. ``local_addresses`` returns the host's own addresses in a family.
        """
        if self._spare_ports != self._choose_spare_ports():
            self.repair()
        if not self._must_check_all_ports and not self._redirected_ports:
            return 0
        ports = None if self._must_check_all_ports else self._redirected_ports
        self.refresh_host_ports()
        is_stale = partial(self._is_redirected, local_addresses(self._family))
        count = conntrack.flush_udp(self._nftables.netlink, self._family, ports, is_stale)
        self._redirected_ports.clear()
        self._must_check_all_ports = False
        return count

    def _is_redirected(
        self, local: Collection[bytes], original: conntrack.Direction, reply: conntrack.Direction
    ) -> bool:
        """Returns whether a UDP flow's conntrack entry is stale, because NAT would translate a new flow differently.

        ``local`` has the host's own addresses. ``original`` is the first packet before NAT, and ``reply`` is the answer
        that the kernel expects. Here is a stale flow for each case, in the order of the code. A and B are routers.

            original            reply                 what has changed since
            A:4789 -> peer      peer -> node:4789     the nodes use 4789 for their data path
            A:53 -> peer        peer -> node:61000    A publishes 53, and may send from it
            peer -> node:53     A:53 -> peer          B publishes 53, and must get these packets
            A:53 -> peer        peer -> node:53       B publishes 53, and must get these replies
            peer -> node:53     A:53 -> peer          nobody publishes 53
        """
        uses_data_path_port = port_words("udp", reply.port) in self._sets[NODE_DATA_PATH_PORTS]
        if uses_data_path_port and is_uplink_address(original.source):
            return True  # a task sent from this port before the nodes began to use it for VXLAN or WireGuard
        source_port = int.from_bytes(original.source_port, "big")
        got_another_port = source_port != reply.port
        is_publisher = self._port_uses[NODE_PUBLISHERS][original.source + port_words("udp", source_port)] > 0
        is_new_publisher = is_publisher and source_port in self._redirected_ports
        if is_new_publisher and got_another_port:
            return True  # a server sent before its port was published, so its source port was rewritten
        if router := self._router_of(original, local):
            return reply.source != router
        if router := self._router_of(reply, local):
            # Whoever used the port before it was published sent first, so the peer's datagrams count as replies and
            # never reach the router. One exception applies: a flow of the host is kept if the kernel remapped it to
            # this port because its own source port was taken. A task can provoke that collision and then publish the
            # port, and would receive the host's replies if the flow were deleted.
            was_remapped = original.source in local and got_another_port
            return original.source != router and not was_remapped
        # The port is not published, so the flow must not be translated to a router any more.
        return reply.source != original.destination and is_uplink_address(reply.source)

    def _router_of(self, flow: conntrack.Direction, local: Collection[bytes]) -> bytes | None:
        """Returns the uplink address of the router that publishes a UDP flow's destination port.

        Returns None if the port is not published, or if the destination is not an address of the host.
        """
        if flow.destination not in local and flow.destination not in _LOOPBACK:
            return None
        return self._router_at(flow.destination, port_words("udp", flow.port))

    def _router_at(self, address: bytes, port: bytes) -> bytes | None:
        at_all_addresses = self._elements[NODE_PUBLISHED].get(port)
        return self._elements[NODE_PUBLISHED_AT].get(address + port, at_all_addresses)

    def _needs_translation(self, flow: conntrack.Direction) -> bool:
        port = flow.protocol.ljust(4, b"\0") + flow.destination_port.ljust(4, b"\0")
        is_published = self._router_at(flow.destination, port) is not None
        return is_published or is_uplink_address(flow.source)


def lost_user_rules(family: Family) -> tuple[str, str]:
    """Returns the warning that a firewall reload has deleted the rules of the chain ``user``, as (summary, detail)."""
    return (
        f"your rules in chain {limits.USER_CHAIN} of table {FAMILY_NAMES[family.number]} {limits.TABLE} were deleted",
        "they no longer filter traffic; put them into the file that the firewall loads, such as /etc/nftables.conf",
    )


def _count_ports(maps: Mapping[str, Mapping[bytes, bytes]]) -> dict[str, Counter[bytes]]:
    """Computes the reference counts of the two sets that are derived from the maps of published ports.

    The result maps each set's name to a counter of its elements. One set has the published ports, and the other has
    each port together with the router that publishes it.
    """
    ports = [(router, port_words_of(key)) for elements in maps.values() for key, router in elements.items()]
    return {
        NODE_PUBLISHED_PORTS: Counter(port for _, port in ports),
        NODE_PUBLISHERS: Counter(router + port for router, port in ports),
    }


def _empty_maps() -> dict[str, dict[bytes, bytes]]:
    return {NODE_PUBLISHED: {}, NODE_PUBLISHED_AT: {}}

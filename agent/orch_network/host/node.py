"""Manages the host namespace: uplinks to the routers, published ports and masquerading."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Mapping

from orch_network import limits
from orch_network.addresses import IPV4, IPV6, Family, mac_of
from orch_network.datapath import tables
from orch_network.datapath.conntrack_timeouts import raise_timeouts
from orch_network.datapath.router import Router
from orch_network.datapath.rules.sets import NODE_ROUTE_USERS
from orch_network.datapath.uplink import Uplink
from orch_network.host import uplinks
from orch_network.host.firewall import has_legacy_filter
from orch_network.host.firewall_access import ClusterPorts, FirewallAccess
from orch_network.host.forwarding import SYSCTLS, HostForwarding, turn_on
from orch_network.host.node_table import NodeTable, lost_user_rules
from orch_network.host.overlay_filter import Elements, OverlayFilter
from orch_network.host.port_reservations import PortReservations
from orch_network.kernel import conntrack, netns, vxlan
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket
from orch_network.kernel.nftables import Nftables
from orch_network.protocol import ForwardingMode, PublishedPort
from orch_network.proxy.config import forwarded_families, is_fully_proxied
from orch_network.store import DesiredStateStore


class HostNetwork:
    """Manages orch's part of the host's network namespace: uplinks to routers, published ports and nftables tables.

    The host's namespace is the namespace in which the process was started. IPv6 is set up only when the first network
    or peer needs it, or when IPv6 forwarding is restricted.
    """

    def __init__(self, store: DesiredStateStore) -> None:
        self._link = NetlinkSocket(NETLINK_ROUTE)
        self._nftables = Nftables()
        self._route_users: dict[bytes, bytes] = {}
        self._forwarding = HostForwarding(store, self._nftables)
        self._firewall = FirewallAccess(store, self._nftables)
        self._other_commits_at_start = self._nftables.count_other_commits()
        self._legacy_filters: list[bool] = []
        self.overlay_filter = OverlayFilter(self._change_overlay_filter)
        #: True until the first repair. During that time the desired state is still being loaded, so changes to the
        #: VXLAN filter are not applied to the kernel.
        self._is_loading = True
        self._tables = {IPV4: self._new_table(IPV4)}
        if self._forwarding.is_restricted(IPV6) or self._firewall.node_addresses(IPV6):
            self._add_ipv6()
        self.reservations = PortReservations()

    def close(self) -> None:
        """Closes the netlink sockets. The host's links and nftables tables stay in place."""
        self._link.close()
        self._nftables.close()

    # ---- forwarding ------------------------------------------------------------------------------------------------
    def set_forwarding(self, mode: ForwardingMode) -> None:
        """Sets whether the host forwards all packets or only orch's, and updates the firewall rules to match."""
        self._forwarding.set_mode(mode)
        if self._forwarding.is_restricted(IPV6):
            self._add_ipv6()
        self._nftables.invalidate()
        self.repair_table()

    def _ensure_forwarding(self, family: Family) -> bool:
        """Turns on the host's IP forwarding for a family if it is off, and returns whether it was off.

        The firewall rules that restrict forwarding are installed first.
        """
        if netns.read_sysctl(SYSCTLS[family]) == "1":
            return False
        self._forwarding.claim(family)
        self._nftables.invalidate()
        self._tables[family].repair()
        turn_on(family)
        return True

    # ---- uplinks ---------------------------------------------------------------------------------------------------
    def connect(self, router: Router) -> None:
        """Connects a router to the host by creating its uplink, a veth pair.

        For a network with IPv6, the host's IPv6 firewall rules and forwarding are set up first.
        """
        if router.has_ipv6 and IPV6 not in self._tables:
            self._add_ipv6()
            self._tables[IPV6].repair()
        if router.has_ipv6:
            self._ensure_forwarding(IPV6)
        uplinks.create(self._link, router)

    def _add_ipv6(self) -> None:
        if IPV6 not in self._tables:
            self._tables[IPV6] = self._new_table(IPV6)
            self._nftables.invalidate()

    def _new_table(self, family: Family) -> NodeTable:
        sets = {NODE_ROUTE_USERS: self._route_users, **self.overlay_filter.elements[family]}
        return NodeTable(self._nftables.for_family(family), sets, self._forwarding, self._firewall)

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
        netlink = vxlan_netlink or self._link
        netlink.execute([request])

    def flush_flows(self, family: Family, directions: Collection[conntrack.Direction], uplink: Uplink) -> None:
        """Deletes the host's conntrack entries for flows whose entries in a router were just deleted.

        ``directions`` are the conntrack tuples of the router's entries. Only flows that crossed the router's uplink
        have an entry on the host.
        """
        if directions:
            conntrack.flush_uplink_flows(self._nftables.netlink, family, directions, uplink.router_addresses(family))

    def flush_redirected_flows(self) -> int:
        """Deletes the host's stale conntrack entries for UDP ports that were published, closed or moved.

        Otherwise a client that keeps sending would never reach the port's new target. Returns the number of deleted
        entries.
        """
        return sum(table.flush_redirected_flows(self._local_addresses) for table in self._tables.values())

    def _local_addresses(self, family: Family) -> set[bytes]:
        return {rt.read_address(body).address for body in self._link.dump(rt.list_addresses(family))}

    def disconnect(self, link_name: str) -> None:
        """Disconnects a router from the host by deleting its uplink, if that link exists."""
        self._link.execute([rt.delete_link(link_name)])

    def repair_uplinks(self, routers: Collection[Router]) -> list[tuple[str, str]]:
        """Restores the host's ends of the uplinks to these routers, and deletes the uplinks of all other routers.

        It also restores the host's sysctls for IP forwarding and conntrack timeouts. Returns a (kind, detail) pair for
        each repair.
        """
        repairs: list[tuple[str, str]] = []
        if self._ensure_forwarding(IPV4):
            repairs.append(("node-sysctl", "net.ipv4.ip_forward was off"))
        if any(router.has_ipv6 for router in routers) and self._ensure_forwarding(IPV6):
            repairs.append(("node-sysctl", "net.ipv6.conf.all.forwarding was off"))
        repairs += [("node-sysctl", f"{name} was too short") for name in raise_timeouts()]
        links = rt.links_by_name(self._link)
        entries = uplinks.read_entries(self._link, self._tables.keys())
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
            elif not uplinks.is_configured(router, link, entries):
                uplinks.configure(self._link, router, link.index)
                repairs.append(("uplink", f"uplink {name} of network {router.network.name} differed"))
        return repairs

    # ---- published ports -------------------------------------------------------------------------------------------
    def publish(self, ports: Collection[PublishedPort], routers: Mapping[str, Router]) -> None:
        """Replaces all published ports in the host's NAT tables, skipping ports that a host process is using."""
        free = self._reserve(ports, routers)
        for table in self._tables.values():
            table.publish(free, routers)

    def publish_port(self, port: PublishedPort, router: Router) -> None:
        """Reserves one published port, and adds it to the host's NAT tables so that its traffic goes to ``router``.

        If a host process is using the port, the port is not published for now.
        """
        needs_reservation = not is_fully_proxied(port, router.families)
        if needs_reservation and not self._reserve_port(port, router):
            return  # `retry_reservations` publishes the port once the host process has released it
        for table in self._tables.values():
            table.publish_port(port, router)

    def unpublish_port(self, port: PublishedPort) -> None:
        """Removes a published port from the host's NAT tables, and releases its reservation."""
        for table in self._tables.values():
            table.unpublish_port(port)
        self.reservations.release(port.key)

    def add_desired(self, ports: Collection[PublishedPort], routers: Mapping[str, Router]) -> None:
        """Reserves the published ports after a restart, and adds them to the desired state of the host's tables.

        The next ``repair_table`` applies them to the kernel.
        """
        if any(router.has_ipv6 for router in routers.values()):
            self._add_ipv6()
        free = self._reserve(ports, routers)
        for table in self._tables.values():
            table.add_desired(free, routers)

    def _reserve(self, ports: Collection[PublishedPort], routers: Mapping[str, Router]) -> list[PublishedPort]:
        """Reserves the published ports that need NAT rules, and returns the ports that no host process is using.

        All other reservations are released. Fully proxied ports are left out, because the port proxy reserves them by
        listening.
        """
        nat_ports = [port for port in ports if not is_fully_proxied(port, routers[port.network_id].families)]
        self.reservations.retain(port.key for port in nat_ports)
        return [port for port in nat_ports if self._reserve_port(port, routers[port.network_id])]

    def _reserve_port(self, port: PublishedPort, router: Router) -> bool:
        return self.reservations.reserve(port.key, forwarded_families(port, router.families))

    def retry_reservations(
        self, ports: Iterable[PublishedPort], routers: Mapping[str, Router]
    ) -> list[tuple[str, str]]:
        """Tries again to reserve the published ports, and publishes any that a host process has released since.

        This also reserves ports that the port proxy has released, and closes ports that now have a conflict. Returns a
        (kind, detail) pair for each port that became free.
        """
        repairs: list[tuple[str, str]] = []
        for port in ports:
            router = routers[port.network_id]
            if is_fully_proxied(port, router.families):
                continue
            had_conflict = port.key in self.reservations.conflicts
            if not self._reserve_port(port, router):
                for table in self._tables.values():
                    table.unpublish_port(port)  # it may have been published without a reservation
            elif had_conflict:
                self.publish_port(port, router)
                repairs.append(("taken-port", f"port {port.published}/{port.protocol} became free and was published"))
        return repairs

    def allow_route_user(self, user_id: int, *, apply: bool = True) -> None:
        """Sets the UID of HAProxy, the only user whom the host's firewall lets connect to tasks through the routers.

        If ``apply`` is False, the firewall is only updated by the next repair.
        """
        key = user_id.to_bytes(4, sys.byteorder)
        if key not in self._route_users:
            self._route_users.clear()
            self._route_users[key] = b""
            self._nftables.invalidate()
            if apply:
                self.repair_table()

    def repair_table(self) -> list[tuple[str, str]]:
        """Restores the host's nftables tables to the desired state, and returns a (kind, detail) pair for each repair.

        The comparison is skipped if nothing else has changed the ruleset since the last repair.
        """
        self._is_loading = False
        # Legacy iptables also affects whether published ports are open, but its changes do not raise the generation.
        legacy_filters = [has_legacy_filter(family) for family in self._tables]
        if legacy_filters == self._legacy_filters and self._nftables.is_in_sync():
            return []
        self._legacy_filters = legacy_filters
        with self._nftables.full_repair():
            repairs = [repair for table in self._tables.values() for repair in table.repair()]
            self._firewall.update_rules()
        return repairs

    def refresh_host_ports(self) -> list[tuple[str, str]]:
        """Refreshes the firewall's list of the ports of host servers, which tasks may not use as source ports.

        Always returns an empty list of repairs, because it is normal for servers to start and stop.
        """
        for table in self._tables.values():
            table.refresh_host_ports()
        return []

    def remove_table(self) -> None:
        """Removes the host's ``orch`` nftables tables with the operator's chains, and orch's rules in its firewall.

        IP forwarding is turned off first if orch enabled it and nothing else needs it, because these tables restrict
        it.
        """
        self._forwarding.release()
        self._firewall.remove_rules()
        for family in (IPV4, IPV6):
            tables.remove(self._nftables.for_family(family))

    def remove_uplinks(self) -> None:
        """Deletes the uplinks of all routers from the host."""
        self.repair_uplinks(())

    # ---- other firewalls -------------------------------------------------------------------------------------------
    def set_firewall(self, *, is_enabled: bool) -> None:
        """Sets whether orch lets its traffic through the host's firewall, and adds or removes its rules there."""
        self._firewall.set_enabled(is_enabled=is_enabled)
        self.repair_table()

    def set_cluster_ports(self, cluster: ClusterPorts) -> None:
        """Replaces the nodes and ports whose traffic may pass the host's firewall."""
        self._firewall.set_cluster_ports(cluster)
        if self._firewall.node_addresses(IPV6):
            self._add_ipv6()
        self.repair_table()

    def count_firewall_changes(self) -> int:
        """Returns how often other programs have changed the host's nftables ruleset since this process started."""
        return self._nftables.count_other_commits() - self._other_commits_at_start

    def firewall_warnings(self) -> list[tuple[str, str]]:
        """Returns a (summary, detail) pair for each chain ``user`` whose rules a firewall reload has deleted."""
        return [lost_user_rules(family) for family, table in self._tables.items() if table.has_lost_user_rules]

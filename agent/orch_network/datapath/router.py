"""The router of one network on this node: a network namespace that forwards the packets of the network's tasks.

The router has a veth link to each local task, a load balancer, and an uplink, which is its veth link to the host. If
the network spans nodes, the router also has a VXLAN device (see ``overlay``).
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Generator, Iterable, Mapping

from orch_kernel import KernelError
from orch_network import limits
from orch_network.addresses import IPV6, Family, Subnet
from orch_network.datapath.address_family import FamilyState, create_family_states, find_family_state
from orch_network.datapath.conntrack_timeouts import raise_timeouts
from orch_network.datapath.mtu import repair_mtus
from orch_network.datapath.overlay import Overlay, node_alias
from orch_network.datapath.remotes import RouteDelta
from orch_network.datapath.routing import Routing
from orch_network.datapath.rules.router import CONFINED_GROUP
from orch_network.datapath.task_link import TaskLink, TaskLinkEnd, link_mac, link_name
from orch_network.datapath.uplink import Uplink
from orch_network.kernel import conntrack, netns, vxlan
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket, Request
from orch_network.kernel.nftables import Nftables
from orch_network.protocol import Network, PublishedPort, Service

_FIRST_TASK_INDEX = 1000
#: How long the kernel may take to remove the links of a released namespace.
_LINK_REMOVAL_TIMEOUT_S = 10.0


class Router:
    """The router of one network on this node, a network namespace that connects and load-balances the tasks.

    After ``open``, the methods change only the router's own namespace.
    """

    def __init__(self, network: Network, uplink: Uplink, path: str, link_name: str) -> None:
        self.network = network
        self.uplink = uplink
        self.path = path
        self.link_name = link_name
        self.family_states = create_family_states(network, uplink)
        self.tasks: dict[str, TaskLink] = {}
        self.task_of_address: dict[bytes, str] = {}
        self.overlay = Overlay(network, self.families)
        #: Called with the addresses of the nodes that the overlay has begun to use, and of the nodes that it no longer
        #: uses.
        self.on_nodes_changed: Callable[[Collection[bytes], Collection[bytes]], None] = lambda _added, _removed: None
        self._update_node_alias()
        self._removal_deadlines: dict[int, float] = {}
        #: The indexes of the links to pooled namespaces that have no task yet.
        self._spares: set[int] = set()
        self._up: set[int] = set()
        #: Link indexes found after a restart, by task ID.
        self._existing_links: dict[str, int] = {}
        self._next_index = _FIRST_TASK_INDEX
        #: Addresses of removed tasks that may still have conntrack entries.
        self._released_addresses: set[bytes] = set()
        self._link: NetlinkSocket
        self._nftables: Nftables
        self._routing: Routing
        self.fd = -1

    # ---- namespace -------------------------------------------------------------------------------------------------
    def state_for(self, address: bytes) -> FamilyState | None:
        """Returns the router's IPv4 or IPv6 state for an address, or None if the address is outside the network."""
        return find_family_state(self.family_states, address)

    @property
    def families(self) -> list[Family]:
        """The address families of the network."""
        return [state.family for state in self.family_states]

    @property
    def has_ipv6(self) -> bool:
        """Whether the network has IPv6."""
        return IPV6 in self.families

    def _update_node_alias(self) -> None:
        desired = self.overlay.desired
        for state in self.family_states:
            state.node_alias = node_alias(desired.local, state.family) if desired is not None else b""

    def open(self, namespaces: netns.Namespaces) -> bool:
        """Opens the router's network namespace, creating it if necessary. Returns whether it was created."""
        created = not namespaces.is_namespace(self.path)
        if created:
            self._create(namespaces)
        else:
            self.fd = netns.open_namespace(self.path)
            with namespaces.inside(self.fd):
                self._open_sockets()
            self._learn()
        return created

    def _create(self, namespaces: netns.Namespaces) -> None:
        with namespaces.inside_new() as fd:
            self._write_sysctls()
            self._open_sockets()
        self.fd = fd
        for state in self.family_states:
            state.install()
        netns.pin(fd, self.path)

    def _open_sockets(self) -> None:
        self._link = NetlinkSocket(NETLINK_ROUTE)
        self._nftables = Nftables()
        self._routing = Routing(self._link, self.family_states, self.uplink, self.overlay, self.tasks)
        for state in self.family_states:
            state.open(self._nftables)

    def _desired_sysctls(self) -> dict[str, str]:
        ipv6 = {"ipv6/conf/default/disable_ipv6": "1", "ipv6/conf/all/disable_ipv6": "1"}
        if self.has_ipv6:
            ipv6 = {
                "ipv6/conf/all/disable_ipv6": "0",
                "ipv6/conf/default/disable_ipv6": "0",
                "ipv6/conf/all/forwarding": "1",
                # All neighbour entries are static, so links need no automatic addresses.
                "ipv6/conf/default/addr_gen_mode": "1",
                "ipv6/conf/default/accept_ra": "0",
            }
        return ipv6 | {
            "ipv4/ip_forward": "1",
            # With per-flow packet counts, a conntrack flush can recognise and keep flows that still await a reply.
            "netfilter/nf_conntrack_acct": "1",
            # Reverse-path filtering is strict on task links, to prevent address spoofing, and off on the uplink.
            "ipv4/conf/all/rp_filter": "0",
            "ipv4/conf/default/rp_filter": "1",
            # All tasks share one link-local next hop, so ICMP redirects would be wrong.
            "ipv4/conf/all/send_redirects": "0",
            "ipv4/conf/default/send_redirects": "0",
        }

    def _write_sysctls(self) -> list[str]:
        changed = []
        for name, value in self._desired_sysctls().items():
            current = netns.read_sysctl(name)
            if current not in (value, ""):  # a kernel without IPv6 lacks some of these sysctls
                netns.write_sysctl(name, value)
                changed.append(name)
        return changed + raise_timeouts()

    def _learn(self) -> None:
        """Reads the state of an existing router from the kernel, after the network process has restarted.

        That state consists of the indexes of task links, the addresses with conntrack entries, and the load balancer's
        slot assignments, which are kept so that the restart does not move any flow.
        """
        links = rt.links_by_name(self._link).values()
        self._existing_links = {
            link.alias: link.index for link in links if link.name.startswith(limits.TASK_LINK_PREFIX)
        }
        self._next_index = max(_FIRST_TASK_INDEX, *(link.index + 1 for link in links))
        for state in self.family_states:
            state.learn()
            self._released_addresses |= state.tracked_addresses()

    def restore(self, services: Iterable[Service], ports: Mapping[tuple[str, int], PublishedPort]) -> None:
        """Loads the network's services and published ports into memory after the network process has restarted.

        Each backend keeps the load balancer slots that it has in the kernel. Call ``repair`` afterwards to bring the
        kernel up to date.
        """
        services = list(services)
        delta = self.overlay.remotes.change({service.id: service for service in services})
        self.on_nodes_changed(delta.nodes_added, delta.nodes_removed)
        for state in self.family_states:
            state.balancer.restore(services, ports)

    def block_subnets(self, subnets: frozenset[Subnet]) -> None:
        """Sets the subnets for which the router has unreachable routes, so that it never forwards them to the host."""
        self._routing.block(subnets)

    def close(self) -> None:
        """Closes the router's sockets and namespace descriptor. The namespace persists while it is mounted."""
        self._link.close()
        self._nftables.close()
        for state in self.family_states:
            state.close()
        os.close(self.fd)

    # ---- tasks -----------------------------------------------------------------------------------------------------
    @property
    def supports_prelinking(self) -> bool:
        """Whether a pooled namespace can be linked to this router in advance, before it is assigned to a task."""
        return True

    def link_spare(self, task_end: TaskLinkEnd) -> int:
        """Creates a veth pair between the router and a pooled namespace that has no task yet.

        Returns the interface index of the router's end.
        """
        index = self._take_index()
        self._link.execute([self._create_link(index, task_end)])
        self._spares.add(index)
        return index

    def activate_link(self, index: int) -> None:
        """Makes the kernel activate a task's new veth link immediately, because the link drops packets until then.

        ``index`` is the interface index of the router's end. The task's end must already be up.
        """
        self._link.execute([rt.activate_link(index, link_name(index))])

    def _create_link(self, index: int, task_end: TaskLinkEnd) -> Request:
        near = rt.LinkEnd(link_name(index), limits.GATEWAY_MAC, index)
        far = rt.LinkEnd(task_end.name, link_mac(index), task_end.index, task_end.netns_fd)
        return rt.create_veth(near, far, self.network.mtu)

    def _take_index(self) -> int:
        # Indexes are never reused, because the kernel removes the links of a released namespace asynchronously.
        self._next_index += 1
        return self._next_index - 1

    def attach(self, task_id: str, addresses: tuple[bytes, ...], task_end: TaskLinkEnd, spare: int = 0) -> None:
        """Connects a task to the router by adding its veth link, routes and neighbour entries in one batch.

        ``spare`` is the index of a link that `link_spare` created in advance, or 0 to create a new link.
        """
        link = TaskLink(task_id, addresses, spare or self._take_index())
        entries = [rt.set_link_alias(link.index, link.name, task_id)]
        if task_end.confined:
            entries.append(rt.set_link_group(link.index, link.name, CONFINED_GROUP))
        entries += [rt.replace_route(route) for route in link.routes]
        entries += [rt.replace_neighbour(neighbour) for neighbour in link.neighbours]
        if not spare:
            entries.insert(0, self._create_link(link.index, task_end))
        self._routing.invalidate()
        self._spares.discard(spare)
        try:
            self._link.execute(entries)
        except KernelError:
            self._link.execute([rt.delete_link(link.name)])
            raise
        self.tasks[task_id] = link
        self._up.add(link.index)
        self.task_of_address.update(dict.fromkeys(addresses, task_id))

    def adopt(self, task_id: str, addresses: tuple[bytes, ...]) -> bool:
        """Registers a task's existing link after the network process has restarted.

        Returns False if the router has no link for the task.
        """
        index = self._existing_links.get(task_id)
        if index is None:
            return False
        self.tasks[task_id] = TaskLink(task_id, addresses, index)
        self.task_of_address.update(dict.fromkeys(addresses, task_id))
        return True

    def detach(self, task_id: str) -> None:
        """Deletes the router's routes and neighbour entries for a task, which makes the task unreachable at once.

        The kernel removes the veth link later, together with the task's namespace.
        """
        link = self.tasks.pop(task_id, None)
        if link is None:
            return
        self._routing.invalidate()
        for address in link.addresses:
            self.task_of_address.pop(address, None)
        self._released_addresses.update(link.addresses)
        self._up.discard(link.index)
        self.expect_link_removal(link.index)
        self._link.execute(
            [rt.delete_route(route) for route in link.routes]
            + [rt.delete_neighbour(neighbour) for neighbour in link.neighbours]
        )
        self._link.execute([request for address in link.addresses for request in self.overlay.restore_route(address)])

    def delete_link(self, task_id: str) -> None:
        """Detaches a task and deletes its veth link immediately, so that the link can be recreated."""
        link = self.tasks.get(task_id)
        self.detach(task_id)
        if link is not None:
            self._link.execute([rt.delete_link(link.name)])

    def expect_link_removal(self, index: int) -> None:
        """Records that the kernel will soon remove a link, because the namespace at its other end was released.

        Until the timeout for that removal has passed, reconciliation does not treat the link as stale.
        """
        self._spares.discard(index)
        self._removal_deadlines[index] = time.monotonic() + _LINK_REMOVAL_TIMEOUT_S

    # ---- other nodes -----------------------------------------------------------------------------------------------
    def update(self, network: Network) -> None:
        """Records the network's new overlay settings and added subnets. The next ``repair`` applies them.

        If the network no longer spans nodes, the VXLAN device is deleted immediately.
        """
        self.network = network
        for state in self.family_states:
            state.update(network)
        self.overlay.configure(network)
        self._update_node_alias()
        self._nftables.invalidate()
        self._routing.invalidate()
        if self.overlay.desired is None:
            self.delete_vxlan()

    def needs_vxlan(self) -> bool:
        """Returns whether the router needs a new VXLAN device, because it is missing or has the wrong settings."""
        if self.overlay.desired is None:
            return False
        bodies = {rt.read_link(body).name: body for body in self._link.dump(rt.list_links())}
        body = bodies.get(limits.OVERLAY_LINK)
        return body is None or vxlan.read(body) != self.overlay.desired

    def delete_vxlan(self) -> None:
        """Deletes the router's VXLAN device immediately, which frees its VNI for other networks on this node."""
        self.overlay.index = 0
        self._link.execute([rt.delete_link(limits.OVERLAY_LINK)])

    def release_host_resources(self) -> None:
        """Releases what the network occupies in the host namespace, apart from the uplink.

        For a routed network, this deletes the VXLAN device, whose socket and VNI belong to the host.
        """
        self.delete_vxlan()

    def lan_gateway(self, state: FamilyState) -> bytes | None:  # noqa: ARG002 -- used by subclasses
        """Returns the LAN gateway that tasks should use, or None if this router is their gateway.

        Only direct (macvlan and ipvlan) networks override this method. They return the gateway's address, or b"" if
        there is no gateway.
        """
        return None

    # ---- balancing -------------------------------------------------------------------------------------------------
    @property
    def subnets(self) -> str:
        """The network's subnets as one string for error messages, joined by "or"."""
        return " or ".join(filter(None, (self.network.subnet, *self.network.extra_subnets, self.network.subnet6)))

    @property
    def services(self) -> dict[str, Service]:
        """The network's services by ID."""
        return self.family_states[0].balancer.services

    @property
    def ports(self) -> dict[tuple[str, int], PublishedPort]:
        """The network's published ports, keyed by (protocol, published port number)."""
        return self.family_states[0].balancer.ports

    def vip_owner(self, vip: str) -> str | None:
        """Returns the ID of the service that owns a VIP, or None if the VIP is free."""
        for state in self.family_states:
            if owner := state.balancer.vip_owner(vip):
                return owner
        return None

    def put_services(self, changed: Iterable[Service], removed: Iterable[str]) -> None:
        """Adds or updates some services and removes others by ID, in the router's routes and load balancer.

        The load balancer of each address family is changed in one atomic batch.
        """
        changed, removed = list(changed), list(removed)
        services: dict[str, Service | None] = dict.fromkeys(removed)
        services.update((service.id, service) for service in changed)
        # Add routes before sending traffic. `flush_stale_flows` deletes old routes once traffic has stopped.
        self._change_routes(self.overlay.remotes.change(services))
        for state in self.family_states:
            state.change(state.balancer.put_services(changed, removed))

    def change_peers(self, added: Collection[bytes], removed: Collection[bytes]) -> None:
        """Updates the overlay's entries for other nodes after nodes have joined or left this node's list of peers."""
        self._change_routes(self.overlay.remotes.change_peers(added, removed))

    def _change_routes(self, delta: RouteDelta) -> None:
        if any((delta.routes_set, delta.routes_removed, delta.nodes_added, delta.nodes_removed)):
            self._routing.invalidate()
        self.overlay.mark_routes_stale(delta)
        self.on_nodes_changed(delta.nodes_added, delta.nodes_removed)
        self._link.execute(self.overlay.add_routes(delta, self.task_of_address))

    def set_ports(self, ports: Mapping[tuple[str, int], PublishedPort]) -> None:
        """Replaces all published ports in the router's load balancer. ``ports`` is keyed by (protocol, number)."""
        for state in self.family_states:
            state.change(state.balancer.set_ports(ports))

    def put_port(self, port: PublishedPort) -> None:
        """Adds or replaces one published port in the router's load balancer."""
        for state in self.family_states:
            state.change(state.balancer.put_port(port))

    def remove_port(self, key: tuple[str, int]) -> None:
        """Removes the published port with this (protocol, number) from the router's load balancer, if it exists."""
        for state in self.family_states:
            state.change(state.balancer.remove_port(key))

    def flush_stale_flows(self, *, spare_unanswered: bool) -> list[tuple[FamilyState, conntrack.FlushResult]]:
        """Deletes the routes and conntrack entries of removed tasks and backends, and resets the tasks' connections.

        This runs shortly after the change, when published ports have been updated too. A client that is still
        connecting then retransmits and reaches another backend instead of getting "no route to host".

        With ``spare_unanswered``, UDP flows that still await a reply are kept.
        Returns the result of the flush for each address family.
        """
        released = self._released_addresses.union(self.overlay.stale_addresses)
        # An address may already belong to a new task, here or on another node.
        removed = released.difference(self.task_of_address).difference(self.overlay.remotes.routes)
        self._released_addresses.clear()
        # Delete the routes first. Otherwise a retransmission could create a new entry, which would prevent the reset.
        self._link.execute(self.overlay.delete_stale_routes())
        flushed = [
            (state, state.flush_stale_flows(removed, spare_unanswered=spare_unanswered)) for state in self.family_states
        ]
        for state, result in flushed:
            state.reset_connections(result.survivors, self.task_of_address)
        return flushed

    def oversubscribed_vips(self) -> list[str]:
        """Returns the VIPs that have more backends than load balancer slots, so that some backends get no traffic."""
        return [vip for state in self.family_states for vip in state.balancer.oversubscribed_vips()]

    # ---- reconciliation --------------------------------------------------------------------------------------------
    def check_tables(self) -> Generator[None, None, bool]:
        """Checks in small steps whether the router's routes, neighbours and forwarding entries match the desired state.

        The generator yields between steps, and its return value is True if everything matches. See
        `Routing.check_tables`.
        """
        return self._routing.check_tables()

    def repair(self, namespaces: netns.Namespaces, *, tables: bool = True) -> list[tuple[str, str]]:
        """Restores the router's namespace to the desired state, and returns a (kind, detail) pair for each repair.

        Missing task links are not recreated here. Pass ``tables=False`` if `check_tables` has just verified the routes,
        neighbours and forwarding entries. These large tables are then skipped, unless something else needed repair.
        """
        self._released_addresses.update(self.overlay.stale_addresses)
        self._link.execute(self.overlay.delete_stale_routes())
        repairs: list[tuple[str, str]] = []
        if not namespaces.is_namespace(self.path):
            netns.release(self.path)
            netns.pin(self.fd, self.path)
            repairs.append(("router-mount", f"{self.path} was not mounted"))
        with namespaces.inside(self.fd):
            repairs += [("router-sysctl", f"{name} differed") for name in self._write_sysctls()]
        if not self._nftables.is_in_sync():
            with self._nftables.full_repair():
                repairs += [repair for state in self.family_states for repair in state.repair_table()]
        links = rt.links_by_name(self._link)
        self._up = {link.index for link in links.values() if link.is_up}
        overlay = links.get(limits.OVERLAY_LINK)
        self.overlay.index = overlay.index if overlay is not None and self.overlay.desired is not None else 0
        managed = (limits.ROUTER_UPLINK, limits.OVERLAY_LINK, limits.TASK_LINK_PREFIX)
        mtus = {name: self.network.mtu for name in links if name.startswith(managed)}
        repairs += [("router-mtu", text) for text in repair_mtus(self._link, links, mtus)]
        repairs += self._repair_stale_links(links)
        repairs += self._repair_down_links(links)
        return repairs + self._routing.repair(links, tables=tables or bool(repairs))

    def has_link(self, task_id: str) -> bool:
        """Returns whether the router has a working link to a task, as of the last ``repair`` or the task's attachment.

        The answer comes from memory, because asking the kernel about every task would be too slow.
        """
        return task_id in self.tasks and self.tasks[task_id].index in self._up

    def _repair_stale_links(self, links: dict[str, rt.Link]) -> list[tuple[str, str]]:
        now = time.monotonic()
        self._removal_deadlines = {index: until for index, until in self._removal_deadlines.items() if until > now}
        known = {link.index for link in self.tasks.values()} | self._removal_deadlines.keys() | self._spares
        stale = [
            name for name, link in links.items() if name.startswith(limits.TASK_LINK_PREFIX) and link.index not in known
        ]
        self._link.execute([rt.delete_link(name) for name in stale])
        return [("stale-link", f"link {name} belongs to no task") for name in stale]

    def _repair_down_links(self, links: dict[str, rt.Link]) -> list[tuple[str, str]]:
        managed = (links.get(name) for name in ("lo", limits.ROUTER_UPLINK, limits.OVERLAY_LINK))
        down = [link for link in managed if link is not None and not link.is_up]
        self._link.execute([rt.set_link_up(link.index, link.name) for link in down])
        return [("router-link", f"{link.name} was down") for link in down]

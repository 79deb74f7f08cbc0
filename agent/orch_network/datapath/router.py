"""The router of one network on this node: its namespace, its uplink, the links of its tasks, its balancing maps.

Of a network that spans nodes it has a VXLAN device as well, with a route per remote task and, per remote node, one
neighbour, one forwarding entry and one route for answers to the clients that come through that node.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Mapping

from orch_kernel import KernelError
from orch_network import limits
from orch_network.addresses import IPV6, Family, Subnet
from orch_network.datapath.address_family import Side, Uplink, covering, sides_of
from orch_network.datapath.conntrack_timeouts import raise_timeouts
from orch_network.datapath.mtu import repair_mtus
from orch_network.datapath.overlay import Overlay, node_name
from orch_network.datapath.routing import Routing
from orch_network.datapath.task_link import LinkPlace, TaskLink, link_mac, link_name
from orch_network.kernel import conntrack, netns, vxlan
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket, Request
from orch_network.kernel.nftables import Nftables
from orch_network.protocol import Network, PublishedPort, Service

_FIRST_TASK_INDEX = 1000
#: How long the kernel may take to remove the links of a namespace that was let go.
_FADING_S = 10.0


class Router:
    """One network's router. Made by ``open``; every method but that talks only to its own namespace."""

    def __init__(self, network: Network, uplink: Uplink, path: str, link_name: str) -> None:
        self.network = network
        self.uplink = uplink
        self.path = path
        self.link_name = link_name
        self.sides = sides_of(network, uplink)
        self.tasks: dict[str, TaskLink] = {}
        self.task_of_address: dict[bytes, str] = {}
        self.overlay = Overlay(network, self.families)
        self._name_node()
        self._fading: dict[int, float] = {}
        #: Links to namespaces that wait for a task.
        self._spares: set[int] = set()
        self._up: set[int] = set()
        #: After a restart: the links of tasks by task id.
        self._found: dict[str, int] = {}
        self._next_index = _FIRST_TASK_INDEX
        #: Addresses whose connections may still be tracked, though their tasks are no more.
        self._gone: set[bytes] = set()
        self._link: NetlinkSocket
        self._nftables: Nftables
        self._routing: Routing
        self.fd = -1

    # ---- namespace -------------------------------------------------------------------------------------------------
    def side(self, address: bytes) -> Side | None:
        """The side whose subnet has an address; None if the network does not have it."""
        return covering(self.sides, address)

    @property
    def families(self) -> list[Family]:
        """The address families of the network."""
        return [side.family for side in self.sides]

    @property
    def has_ipv6(self) -> bool:
        """Whether the network has IPv6."""
        return self.sides[-1].family is IPV6

    def _name_node(self) -> None:
        wanted = self.overlay.wanted
        for side in self.sides:
            side.node_name = node_name(wanted.local, side.family) if wanted is not None else b""

    def open(self, namespaces: netns.Namespaces) -> bool:
        """Enter into possession of the namespace; makes it if there is none. Returns whether it was made."""
        made = not namespaces.is_namespace(self.path)
        if made:
            self._make(namespaces)
        else:
            self.fd = netns.open_namespace(self.path)
            with namespaces.inside(self.fd):
                self._open_sockets()
            self._learn()
        return made

    def _make(self, namespaces: netns.Namespaces) -> None:
        with namespaces.inside_new() as fd:
            self._write_sysctls()
            self._open_sockets()
        self.fd = fd
        for side in self.sides:
            side.install()
        netns.keep(fd, self.path)

    def _open_sockets(self) -> None:
        self._link = NetlinkSocket(NETLINK_ROUTE)
        self._nftables = Nftables()
        self._routing = Routing(self._link, self.sides, self.uplink, self.overlay, self.tasks)
        for side in self.sides:
            side.open(self._nftables)

    def _wanted_sysctls(self) -> dict[str, str]:
        ipv6 = {"ipv6/conf/default/disable_ipv6": "1", "ipv6/conf/all/disable_ipv6": "1"}
        if self.has_ipv6:
            ipv6 = {
                "ipv6/conf/all/disable_ipv6": "0",
                "ipv6/conf/default/disable_ipv6": "0",
                "ipv6/conf/all/forwarding": "1",
                # Links have the addresses that they are given, and need no other: all neighbours are written down.
                "ipv6/conf/default/addr_gen_mode": "1",
                "ipv6/conf/default/accept_ra": "0",
            }
        return ipv6 | {
            "ipv4/ip_forward": "1",
            # Packets are counted by flow, so that one that waits for an answer is not forgotten (`conntrack`).
            "netfilter/nf_conntrack_acct": "1",
            # Strict on task links (a task cannot speak with another's address), off on the uplink.
            "ipv4/conf/all/rp_filter": "0",
            "ipv4/conf/default/rp_filter": "1",
            # The next hop of all tasks is one link-local address: redirects would be wrong.
            "ipv4/conf/all/send_redirects": "0",
            "ipv4/conf/default/send_redirects": "0",
        }

    def _write_sysctls(self) -> list[str]:
        changed = []
        for name, value in self._wanted_sysctls().items():
            present = netns.read_sysctl(name)
            if present not in (value, ""):
                netns.write_sysctl(name, value)
                changed.append(name)
        return changed + raise_timeouts()

    def _learn(self) -> None:
        """Take the owners of slots and the free link numbers from the kernel: a restart moves no flow."""
        links = rt.links_by_name(self._link).values()
        self._found = {link.alias: link.index for link in links if link.name.startswith(limits.TASK_LINK_PREFIX)}
        self._next_index = max(_FIRST_TASK_INDEX, *(link.index + 1 for link in links))
        for side in self.sides:
            side.learn()
            self._gone |= side.tracked_addresses()

    def restore(self, services: Iterable[Service], ports: Mapping[tuple[str, int], PublishedPort]) -> None:
        """After a restart: want these again, with the slots as the kernel has them. ``repair`` does the rest."""
        services = list(services)
        self.overlay.remotes.change({service.id: service for service in services})
        for side in self.sides:
            side.balancing.restore(services, ports)

    def block_subnets(self, subnets: frozenset[Subnet]) -> None:
        """Replace the subnets that are never forwarded to the node."""
        self._routing.block(subnets)

    def close(self) -> None:
        """Let go of fds; the namespace stays as long as it is mounted."""
        self._link.close()
        self._nftables.close()
        os.close(self.fd)

    # ---- tasks -----------------------------------------------------------------------------------------------------
    @property
    def links_ahead(self) -> bool:
        """Whether namespaces may be linked before it is known for which task."""
        return True

    def link_spare(self, there: LinkPlace) -> int:
        """Link a namespace that waits for a task; returns the number of the link."""
        index = self._take_index()
        self._link.execute([self._create_link(index, there)])
        self._spares.add(index)
        return index

    def activate_link(self, index: int) -> None:
        """Make a task's link carry packets at once, after its other end has come up."""
        self._link.execute([rt.activate_link(index, link_name(index))])

    def _create_link(self, index: int, there: LinkPlace) -> Request:
        near = rt.LinkEnd(link_name(index), limits.GATEWAY_MAC, index)
        far = rt.LinkEnd(there.name, link_mac(index), there.index, there.netns_fd)
        return rt.create_veth(near, far, self.network.mtu)

    def _take_index(self) -> int:
        # Counting up: the kernel takes the links of a namespace that was let go down in its own time.
        self._next_index += 1
        return self._next_index - 1

    def attach(self, task_id: str, addresses: tuple[bytes, ...], there: LinkPlace, spare: int = 0) -> None:
        """Link a task's namespace, or take the link ``spare`` that it has: link, route and neighbour in one batch."""
        link = TaskLink(task_id, addresses, spare or self._take_index())
        entries = [rt.set_link_alias(link.index, link.name, task_id)]
        entries += [rt.replace_route(route) for route in link.routes]
        entries += [rt.replace_neighbour(neighbour) for neighbour in link.neighbours]
        if not spare:
            entries.insert(0, self._create_link(link.index, there))
        self._routing.distrust()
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
        """After a restart: take over a task's link; False if the kernel has none."""
        index = self._found.get(task_id)
        if index is None:
            return False
        self.tasks[task_id] = TaskLink(task_id, addresses, index)
        self.task_of_address.update(dict.fromkeys(addresses, task_id))
        return True

    def detach(self, task_id: str) -> None:
        """Make the task's address unreachable at once; its link goes with its namespace, in the kernel's own time."""
        link = self.tasks.pop(task_id, None)
        if link is None:
            return
        self._routing.distrust()
        for address in link.addresses:
            self.task_of_address.pop(address, None)
        self._gone.update(link.addresses)
        self._up.discard(link.index)
        self.let_fade(link.index)
        self._link.execute(
            [rt.delete_route(route) for route in link.routes]
            + [rt.delete_neighbour(neighbour) for neighbour in link.neighbours]
        )
        self._link.execute([way for address in link.addresses for way in self.overlay.reopen_way(address)])

    def cut_off(self, task_id: str) -> None:
        """Remove a task's link at once, to make another one to the same namespace."""
        link = self.tasks.get(task_id)
        self.detach(task_id)
        if link is not None:
            self._link.execute([rt.delete_link(link.name)])

    def let_fade(self, index: int) -> None:
        """A link whose namespace is let go of: the kernel removes it soon."""
        self._spares.discard(index)
        self._fading[index] = time.monotonic() + _FADING_S

    # ---- other nodes -----------------------------------------------------------------------------------------------
    def update(self, network: Network) -> None:
        """Takes over new overlay settings and added subnets; ``lacks_overlay`` and ``repair`` do the rest."""
        self.network = network
        for side in self.sides:
            side.update(network)
        self.overlay.move(network)
        self._name_node()
        self._nftables.distrust()
        self._routing.distrust()
        if self.overlay.wanted is None:
            self.leave_overlay()

    def lacks_overlay(self) -> bool:
        """Whether the VXLAN device is missing, or one of other settings."""
        if self.overlay.wanted is None:
            return False
        bodies = {rt.read_link(body).name: body for body in self._link.dump(rt.list_links())}
        body = bodies.get(limits.OVERLAY_LINK)
        return body is None or vxlan.read(body) != self.overlay.wanted

    def leave_overlay(self) -> None:
        """Remove the VXLAN device now: its identifier is taken in the whole node as long as it is there."""
        self.overlay.index = 0
        self._link.execute([rt.delete_link(limits.OVERLAY_LINK)])

    def leave_node(self) -> None:
        """The network is given up: remove what stands in the node's own namespace for it, the uplink apart."""
        self.leave_overlay()

    def wire_gateway(self, side: Side) -> bytes | None:  # noqa: ARG002 -- for networks on a wire
        """Where tasks stand on a wire of the node: the gateway there, b"" for none; None where this router is it."""
        return None

    # ---- balancing -------------------------------------------------------------------------------------------------
    @property
    def subnets(self) -> str:
        """Its subnets, for people."""
        return " or ".join(filter(None, (self.network.subnet, *self.network.extra_subnets, self.network.subnet6)))

    @property
    def services(self) -> dict[str, Service]:
        """The services of this network by id."""
        return self.sides[0].balancing.services

    @property
    def ports(self) -> dict[tuple[str, int], PublishedPort]:
        """The ports that lead into this network, by (protocol, published)."""
        return self.sides[0].balancing.ports

    def holder_of(self, vip: str) -> str | None:
        """The service that has a virtual address; None if it is free."""
        return next(filter(None, (side.balancing.holder_of(vip) for side in self.sides)), None)

    def put_service(self, service: Service) -> None:
        """Add or replace one service."""
        self.put_services([service], [])

    def put_services(self, changed: Iterable[Service], removed: Iterable[str]) -> None:
        """Replace services and remove others in one atomic batch."""
        changed, removed = list(changed), list(removed)
        services: dict[str, Service | None] = dict.fromkeys(removed)
        services.update((service.id, service) for service in changed)
        difference = self.overlay.remotes.change(services)
        if any((difference.routes_set, difference.routes_gone, difference.nodes_new, difference.nodes_gone)):
            self._routing.distrust()
        # A way there before traffic, and no traffic before the way is gone (`forget_stale_flows`).
        self._link.execute(self.overlay.open_ways(difference, self.task_of_address))
        for side in self.sides:
            side.change(side.balancing.put_services(changed, removed))
        self.overlay.leave_ways(difference)

    def set_ports(self, ports: Mapping[tuple[str, int], PublishedPort]) -> None:
        """Replace the ports that lead into this network, by (protocol, published)."""
        for side in self.sides:
            side.change(side.balancing.set_ports(ports))

    def put_port(self, port: PublishedPort) -> None:
        """Add or replace one port."""
        for side in self.sides:
            side.change(side.balancing.put_port(port))

    def remove_port(self, key: tuple[str, int]) -> None:
        """Remove one port; one that is gone is fine."""
        for side in self.sides:
            side.change(side.balancing.remove_port(key))

    def forget_stale_flows(self, *, spare_unanswered: bool) -> list[tuple[Side, conntrack.Forgotten]]:
        """Drop tracked flows of removed backends and of tasks that are no more, then the ways there.

        A moment after the change: by then published ports lead elsewhere too, and a client that has had no answer yet
        is not told that there is no way, but repeats itself and is balanced anew.
        """
        gone = self._gone.union(self.overlay.left).difference(self.task_of_address, self.overlay.remotes.routes)
        self._gone.clear()
        forgotten = [(side, side.forget_stale_flows(gone, spare_unanswered=spare_unanswered)) for side in self.sides]
        if not any(each.spared for _, each in forgotten):
            self._link.execute(self.overlay.close_left_ways())
        return forgotten

    def overfull(self) -> list[str]:
        """The virtual addresses with more backends than slots."""
        return [vip for side in self.sides for vip in side.balancing.overfull()]

    # ---- reconciliation --------------------------------------------------------------------------------------------
    def repair(self, namespaces: netns.Namespaces) -> list[tuple[str, str]]:
        """Make the namespace what it should be, tasks' links apart; returns (kind, what was wrong)."""
        self._gone.update(self.overlay.left)
        self._link.execute(self.overlay.close_left_ways())
        found: list[tuple[str, str]] = []
        if not namespaces.is_namespace(self.path):
            netns.release(self.path)
            netns.keep(self.fd, self.path)
            found.append(("router-mount", f"{self.path} was not mounted"))
        with namespaces.inside(self.fd):
            found += [("router-sysctl", f"{name} differed") for name in self._write_sysctls()]
        if not self._nftables.is_as_left():
            with self._nftables.examined():
                found += [each for side in self.sides for each in side.repair_table()]
        links = rt.links_by_name(self._link)
        self._up = {link.index for link in links.values() if link.is_up}
        overlay = links.get(limits.OVERLAY_LINK)
        self.overlay.index = overlay.index if overlay is not None and self.overlay.wanted is not None else 0
        found += self._repair_stale_links(links)
        found += self._repair_down_links(links)
        ours = (limits.ROUTER_UPLINK, limits.OVERLAY_LINK, limits.TASK_LINK_PREFIX)
        mtus = {name: self.network.mtu for name in links if name.startswith(ours)}
        found += [("router-mtu", text) for text in repair_mtus(self._link, mtus)]
        found += self._routing.repair(links)
        found += self.overlay.repair_forwarding(self._link)
        return found

    def has_link(self, task_id: str) -> bool:
        """Whether the kernel had the task's link, up, when ``repair`` last looked (a look per task would cost much)."""
        return task_id in self.tasks and self.tasks[task_id].index in self._up

    def _repair_stale_links(self, links: dict[str, rt.Link]) -> list[tuple[str, str]]:
        now = time.monotonic()
        self._fading = {index: until for index, until in self._fading.items() if until > now}
        known = {link.index for link in self.tasks.values()} | self._fading.keys() | self._spares
        stale = [
            name for name, link in links.items() if name.startswith(limits.TASK_LINK_PREFIX) and link.index not in known
        ]
        self._link.execute([rt.delete_link(name) for name in stale])
        return [("stale-link", f"link {name} belongs to no task") for name in stale]

    def _repair_down_links(self, links: dict[str, rt.Link]) -> list[tuple[str, str]]:
        ours = (links.get(name) for name in ("lo", limits.ROUTER_UPLINK, limits.OVERLAY_LINK))
        down = [link for link in ours if link is not None and not link.is_up]
        self._link.execute([rt.set_link_up(link.index, link.name) for link in down])
        return [("router-link", f"{link.name} was down") for link in down]

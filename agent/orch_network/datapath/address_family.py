"""A router's state for one address family: subnet, gateway, uplink addresses, rules and load balancing."""

from __future__ import annotations

import socket
from collections.abc import Collection, Container, Iterable, Mapping

from orch_kernel import KernelError
from orch_network import limits
from orch_network.addresses import IPV4, IPV6, Family, Subnet, parse_address, parse_subnet
from orch_network.datapath import resets
from orch_network.datapath.balancing import Changes, LoadBalancer
from orch_network.datapath.rules.router import RouterSettings, router_ruleset
from orch_network.datapath.rules.ruleset import Ruleset
from orch_network.datapath.rules.sets import ROUTER_BACKENDS, ROUTER_PUBLISHED, ROUTER_ROUTES
from orch_network.datapath.tables import change_elements, install, repair_elements, repair_ruleset
from orch_network.datapath.uplink import Uplink
from orch_network.kernel import conntrack
from orch_network.kernel.nftables import Nftables
from orch_network.protocol import Network


class FamilyState:
    """The part of a network's router that belongs to one address family, IPv4 or IPv6.

    It has the family's subnets, gateway, uplink addresses and load balancer, and keeps the router's nftables table for
    the family up to date.

    ``node_alias`` is the address by which remote tasks know this node. It is empty if the network is local to the node.
    """

    def __init__(self, family: Family, network: Network, uplink: Uplink) -> None:
        self.family = family
        self.subnet: Subnet = parse_subnet(family.pick(network.subnet, network.subnet6), "subnet", family)
        self.extra_subnets: tuple[Subnet, ...] = ()
        self.update(network)
        self.gateway = parse_address(family.pick(network.gateway, network.gateway6), "gateway", family)
        self._uplink = uplink
        self.uplink_address = uplink.router_address(family)
        self.route_address = uplink.route_address(family)
        #: The desired elements of the nftables map that leads HAProxy to tasks. Each key is a protocol and a port of
        #: `route_address`, and each value is a task's address and port.
        self.route_elements: dict[bytes, bytes] = {}
        self.next_hop = uplink.node_address(family)
        self.balancer = LoadBalancer(family)
        self.node_alias = b""
        self._description = f"update the load balancer of network {network.name}"
        self._internal = network.internal
        self._isolated = network.isolated
        self._cloud_metadata = network.cloud_metadata
        self._nftables: Nftables
        self._raw_socket: socket.socket
        #: Whether the next flush must check the UDP flows of all published ports. After a restart or a repair, it is
        #: not known which ports have changed.
        self._must_check_all_ports = False

    def update(self, network: Network) -> None:
        """Records the network's current extra subnets and VXLAN port, without changing anything in the kernel."""
        self._vxlan_port = network.vxlan_port
        if self.family is IPV4:
            self.extra_subnets = tuple(parse_subnet(text, "subnet") for text in network.extra_subnets)

    @property
    def subnets(self) -> tuple[Subnet, ...]:
        """The network's subnets in this family: the original subnet, followed by any that were added later."""
        return (self.subnet, *self.extra_subnets)

    def __contains__(self, address: bytes) -> bool:
        return address in self.subnet or any(address in subnet for subnet in self.extra_subnets)

    def ruleset(self) -> Ruleset:
        """Returns the desired nftables chains, rules and sets of the router for this family, without set elements."""
        settings = RouterSettings(
            self.subnets,
            self.gateway,
            self._uplink,
            internal=self._internal,
            isolated=self._isolated,
            node_alias=self.node_alias,
            cloud_metadata=self._cloud_metadata,
            vxlan_port=self._vxlan_port,
        )
        return router_ruleset(settings)

    def open(self, nftables: Nftables) -> None:
        """Binds this object to the router's nftables socket, and opens its raw socket. Call it inside the router."""
        self._nftables = nftables.for_family(self.family)
        self._raw_socket = resets.open_socket(self.family)

    def close(self) -> None:
        """Closes the raw socket."""
        self._raw_socket.close()

    def install(self) -> None:
        """Creates the nftables table for this family in a newly created router namespace."""
        install(self._nftables, self.ruleset())

    def learn(self) -> None:
        """Reads from the kernel which backend has each load balancer slot, after the network process has restarted.

        The load balancer keeps these assignments, so that the restart does not move any flow to another backend.
        """
        for set_name in (ROUTER_BACKENDS, ROUTER_PUBLISHED):
            self.balancer.learn(self._nftables.elements(limits.TABLE, set_name))
        self._must_check_all_ports = True

    def change(self, changes: Changes) -> None:
        """Applies changes to the elements of the router's nftables sets and maps in one atomic batch.

        If the kernel rejects the batch, the whole table is repaired instead.
        """
        batch = self._nftables.batch(self._description)
        for set_name, (before, after) in changes.items():
            change_elements(batch, set_name, before, after)
        try:
            self._nftables.commit(batch)
        except KernelError:
            # The table was edited manually, so the delta does not apply. Fall back to a full comparison.
            self.repair_table()

    def change_routes(self, removed: Collection[bytes], added: Mapping[bytes, bytes]) -> None:
        """Updates the nftables map that leads HAProxy's connections to tasks, in one atomic batch.

        The keys in ``removed`` are deleted from `route_elements` first, and then the elements in ``added`` are
        inserted.
        """
        before = {}
        for key in (*removed, *added):
            if key in self.route_elements:
                before[key] = self.route_elements.pop(key)
        self.route_elements.update(added)
        if before != added:
            self.change({ROUTER_ROUTES: (before, added)})

    def repair_table(self) -> list[tuple[str, str]]:
        """Restores the router's nftables rules and set elements for this family to the desired state.

        Returns a (kind, detail) pair for each repair.
        """
        repairs = [("router-table", text) for text in repair_ruleset(self._nftables, self.ruleset())]
        elements = repair_elements(
            self._nftables, {**self.balancer.desired_elements(), ROUTER_ROUTES: self.route_elements}
        )
        if repairs or elements:
            self._must_check_all_ports = True
        return repairs + [("router-elements", text) for text in elements]

    def tracked_addresses(self) -> set[bytes]:
        """Returns the addresses in this network that have conntrack entries."""
        tracked = conntrack.tracked_addresses(self._nftables.netlink, self.family)
        return {address for address in tracked if address in self}

    def flush_stale_flows(self, removed: Collection[bytes], *, spare_unanswered: bool) -> conntrack.FlushResult:
        """Deletes the router's conntrack entries for flows to removed backends, and for flows of removed tasks.

        Args:
            removed: Addresses that no task has any more. Addresses of the other family are ignored.
            spare_unanswered: Whether to keep UDP flows that are still waiting for a reply. The next call checks their
                backends again.
        """
        stale = self.balancer.take_stale()
        removed = {address for address in removed if len(address) == self.family.size_bytes}
        if not stale and not removed:
            return conntrack.FlushResult()
        netlink = self._nftables.netlink
        flushed = conntrack.flush_flows(netlink, self.family, stale, removed, spare_unanswered=spare_unanswered)
        if flushed.spared:
            self.balancer.requeue_stale(stale)
        return flushed

    def reset_connections(self, survivors: Iterable[conntrack.Direction], local_tasks: Container[bytes]) -> None:
        """Resets the surviving ends of a removed task's connections, whose conntrack entries have been deleted.

        This covers local tasks, HAProxy and the clients of published ports. Other nodes reset their own ends.
        """
        for each in survivors:
            if each.source in local_tasks or each.destination in (self.uplink_address, self.route_address):
                resets.send_challenge(self._raw_socket, each)

    def flush_redirected_flows(self) -> int:
        """Deletes the router's conntrack entries for UDP flows whose published port was closed or has a new target.

        Returns the number of deleted entries.
        """
        if not self._must_check_all_ports and not self.balancer.redirected_ports:
            return 0
        ports = None if self._must_check_all_ports else self.balancer.redirected_ports
        count = conntrack.flush_udp(self._nftables.netlink, self.family, ports, self._is_redirected)
        self.balancer.redirected_ports.clear()
        self._must_check_all_ports = False
        return count

    def _is_redirected(self, original: conntrack.Direction, reply: conntrack.Direction) -> bool:
        if original.destination != self.uplink_address:
            return False
        target_port = int.from_bytes(reply.source_port, "big")
        return not self.balancer.leads_to(("udp", original.port), reply.source, target_port)


def create_family_states(network: Network, uplink: Uplink) -> tuple[FamilyState, ...]:
    """Creates a `FamilyState` for each address family in which the network has a subnet."""
    desired = ((IPV4, network.subnet), (IPV6, network.subnet6))
    return tuple(FamilyState(family, network, uplink) for family, subnet in desired if subnet)


def find_family_state(family_states: Iterable[FamilyState], address: bytes) -> FamilyState | None:
    """Returns the `FamilyState` whose subnets contain the address, or None if the address is outside the network."""
    return next((state for state in family_states if address in state), None)

"""Keeps the host's firewall open for a running node: for the other nodes, and for the ports that were agreed to."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from orch_agent.assignments import AssignedObjects
from orch_agent.errors import FirewallCommandFailed, LinkLost, LinkRefused
from orch_agent.faults import FaultBoundary
from orch_agent.firewall.needs import FirewallFacts
from orch_agent.firewall.openings import HostOpenings
from orch_agent.firewall.ports import service_ports
from orch_agent.host.membership import NodeMembership
from orch_agent.network.port_conflicts import PROTOCOLS
from orch_agent.packet_client import JsonObject, PacketLink
from orch_model.network.addressing import data_path_ports
from orch_model.network.firewall_openings import NODES
from orch_network import protocol
from orch_network.addresses import IPV4, IPV6
from orch_network.host.firewall import has_legacy_filter
from orch_proto import defaults
from orch_proto.daemon_pb2 import HostFirewallResponse
from orch_proto.dispatcher_pb2 import ServiceEndpoints
from orch_rpc.addresses import parse_address
from orch_support import loggers
from orch_support.cancellation import TaskGroup
from orch_support.waiting import until_tick_s, wait_for_event

log = loggers.get("firewall")
_INTERVAL_S: Final = defaults.NODE_CHECK_INTERVAL_MS / 1000
#: The pause after each update, which merges the changes of many nodes that join together.
_PAUSE_S: Final = 0.1


class OpeningsMonitor:
    """Tells the network process which nodes to admit, and keeps the rules of `HostOpenings` up to date.

    Args:
        openings: changes the host's firewall.
        link: the connection to the network process.
        membership: returns the node's current membership.
        is_manager: returns whether the node is a manager now.
        assigned: returns the node's assignments.
        published: returns the node's published ports.
    """

    def __init__(
        self,
        openings: HostOpenings,
        link: PacketLink,
        *,
        membership: Callable[[], NodeMembership],
        is_manager: Callable[[], bool],
        assigned: Callable[[], AssignedObjects],
        published: Callable[[], Iterable[protocol.PublishedPort]],
    ) -> None:
        self._openings = openings
        self._link = link
        self._membership = membership
        self._is_manager = is_manager
        self._assigned = assigned
        self._published = published
        self._has_new_nodes = asyncio.Event()
        #: Wakes `_follow_firewall`, because a joining host may be waiting for its rules in firewalld.
        self._has_admitted_nodes = asyncio.Event()
        self._has_failed = False
        #: The last request that the network process has accepted, with `PacketLink.disconnects` at that time.
        self._admitted: tuple[JsonObject, int] | None = None

    @property
    def admits_nodes(self) -> bool:
        """Whether the administrator has agreed to open the cluster ports to the other nodes."""
        return NODES in self._openings.record.agreed

    def assignments_changed(self) -> None:
        """Schedules an update, because the nodes or the published ports may have changed."""
        self._has_new_nodes.set()

    async def open(self, keys: Iterable[str]) -> HostFirewallResponse:
        """Does what `HostOpenings.open` does, and returns once the network process admits the nodes, if agreed."""
        try:
            return await asyncio.to_thread(self._openings.open, set(keys), self._facts())
        finally:
            await self._admit_nodes()

    async def close(self) -> HostFirewallResponse:
        """Does what `HostOpenings.close` does, and returns once the network process no longer admits the nodes."""
        try:
            return await asyncio.to_thread(self._openings.close, keeps_tasks=True)
        finally:
            await self._admit_nodes()

    async def run(self) -> None:
        """Runs until cancelled. A slow command of the host's firewall does not delay the admission of a node."""
        async with TaskGroup() as group:
            group.create_task(self._follow_nodes())
            group.create_task(self._follow_firewall())

    async def _follow_nodes(self) -> None:
        while True:
            self._has_new_nodes.clear()
            with FaultBoundary("firewall"):
                await self._admit_nodes()
            await asyncio.sleep(_PAUSE_S)
            await self._has_new_nodes.wait()

    async def _admit_nodes(self) -> None:
        membership = self._membership()
        managers = map(parse_address, (membership.listen_address, *membership.managers))
        request = {
            "addresses": sorted(self._addresses()),
            "tcp_ports": sorted({manager.port for manager in managers}),
            "udp_ports": list(data_path_ports(self._assigned().data_path_port)),
            "admit": self.admits_nodes,
        }
        sending = (request, self._link.disconnects)
        if sending != self._admitted:
            self._admitted = None
            with suppress(LinkLost):
                await self._link.call(protocol.OP_NODES_ADMIT, request)
                self._admitted = sending
                self._has_admitted_nodes.set()

    async def _follow_firewall(self) -> None:
        """Maintains the rules whenever the node's facts or the host's ruleset have changed."""
        maintained: object = None
        loop = asyncio.get_running_loop()
        while True:
            with FaultBoundary("firewall"), suppress(LinkLost, LinkRefused):
                changes = (await self._link.call(protocol.OP_PING)).get("firewall_changes")
                if self._admitted is None or self._admitted[1] != self._link.disconnects:
                    self._has_new_nodes.set()
                facts = self._facts()
                agreed = self._openings.record.agreed
                # Nothing announces that a failed command may work now, or that legacy iptables has changed.
                must_poll = self._has_failed or any(map(has_legacy_filter, (IPV4, IPV6)))
                period = loop.time() // (defaults.FIREWALL_RECHECK_MS / 1000) if must_poll else 0
                state = (facts, changes, self._link.disconnects, agreed, period)
                if state != maintained:
                    maintained = state
                    await self._maintain(facts)
            await wait_for_event(self._has_admitted_nodes, until_tick_s(_INTERVAL_S))
            self._has_admitted_nodes.clear()

    async def _maintain(self, facts: FirewallFacts) -> None:
        self._has_failed = True
        try:
            await asyncio.to_thread(self._openings.maintain, facts)
            self._has_failed = False
        except FirewallCommandFailed as error:
            log.warning("firewall.not_changed", why=str(error))

    def _addresses(self) -> frozenset[str]:
        """Returns the addresses of the other nodes, or the best guess until a leader has sent them."""
        addresses, membership = self._assigned().node_addresses, self._membership()
        if not addresses:
            managers = (parse_address(manager).host for manager in membership.managers)
            addresses = self._openings.record.addresses.union(filter(is_remote_address, managers))
        return addresses - {membership.data_path_address}

    def _facts(self) -> FirewallFacts:
        assigned, membership = self._assigned(), self._membership()
        is_assigned = bool(assigned.leadership_id)
        ports = service_ports(self._published(), assigned.services, serves_routes=False)
        return FirewallFacts(
            is_manager=self._is_manager(),
            serves_routes=assigned.ingress is not None or not is_assigned,
            manager_port=parse_address(membership.listen_address).port,
            udp_ports=data_path_ports(assigned.data_path_port),
            data_path_address=membership.data_path_address,
            addresses=self._addresses(),
            published=tuple(
                (_key(assigned.services[each.service_id], each.port, each.protocol), each) for each in ports
            ),
            published_keys=_published_keys(assigned.services.values()) if is_assigned else None,
        )


def _key(service: ServiceEndpoints, port: int, protocol_name: str) -> str:
    """Returns the key of a published port's opening. A port may move between the services of a stack and stay open."""
    return f"{service.stack_name or service.name}:{port}/{protocol_name}"


def _published_keys(services: Iterable[ServiceEndpoints]) -> frozenset[str]:
    return frozenset(
        _key(service, port.published_port, PROTOCOLS[port.protocol])
        for service in services
        for port in service.ports
        if port.protocol in PROTOCOLS and not port.host_ip.startswith(("127.", "::1"))
    )


def is_remote_address(host: str) -> bool:
    """Returns whether a host is an IP address that is not a loopback address and has no IPv6 zone.

    Other nodes supply these addresses, and they end up in shell commands. A zone can contain any text.
    """
    try:
        return "%" not in host and not ip_address(host).is_loopback
    except ValueError:
        return False

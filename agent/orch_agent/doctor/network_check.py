"""Runs this node's steps of a network check, for `orch doctor network` and for the leader's background checks.

In the first step, the node joins a temporary network and probes the paths through its own host. In the second step, it
probes the other nodes. The last step removes the network. See decision 111.
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from orch_agent.assignments import AssignedObjects
from orch_agent.doctor import host_probes, local_checks, peer_probes, plan, temporary_network
from orch_agent.doctor.handshakes import Target
from orch_agent.doctor.host_probes import PortResults
from orch_agent.doctor.peer_probes import Peer
from orch_agent.doctor.probe_host import ProbeHost
from orch_agent.doctor.temporary_network import TemporaryNetwork
from orch_agent.errors import AgentError, LinkLost, LinkRefused
from orch_agent.firewall.ports import IncomingPort
from orch_agent.network.desired_state import LocalNode
from orch_agent.network.mtu import interface_with, overhead_bytes
from orch_agent.network.probe_packets import SMALL_BYTES
from orch_agent.packet_client import PacketLink
from orch_kernel import KernelError
from orch_network import protocol
from orch_network.addresses import IPV4, IPV6, Family
from orch_network.host.features import addresses_by_link
from orch_network.kernel.nftables import Hook
from orch_proto import node_pb2 as calls
from orch_support import loggers
from orch_support.clock import now_unix_ms

log = loggers.get("doctor")
#: A check is closed automatically after this time if the client abandons it.
_ABANDONED_S: Final = 20.0
_MAX_CHAINS: Final = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeView:
    """The functions through which a network check reads the node's current state."""

    local_node: Callable[[], LocalNode]
    assigned: Callable[[], AssignedObjects]
    #: Returns the IDs of the tasks that are attached to a network.
    attached: Callable[[], Collection[str]]
    #: Returns the ports on which the node serves clients at present.
    ports: Callable[[], list[IncomingPort]]
    #: Returns the UID with which HAProxy connects to tasks, or 0 if it has no tasks to connect to.
    haproxy_user_id: Callable[[], int]
    #: Returns whether the administrator has agreed to let the other nodes through the host's firewall.
    admits_nodes: Callable[[], bool]


@dataclass(slots=True)
class _ActiveCheck:
    """A network check in progress."""

    id: str
    is_background: bool
    network: TemporaryNetwork
    is_encrypted: bool
    timer: asyncio.TimerHandle
    #: The kinds of packet, such as "IPv4 UDP", that the placeholder task could not send to the probe host.
    failed_egress: list[str] = field(default_factory=list)


class NetworkDoctor:
    """Runs this node's part of network checks, one check at a time.

    Args:
        link: the connection to the network process.
        node: the node's state.
        namespaces: the directory in which the network process mounts network namespaces.
    """

    def __init__(self, link: PacketLink, node: NodeView, namespaces: Path) -> None:
        self._link = link
        self._node = node
        self._namespaces = namespaces
        self._probe_host = ProbeHost()
        self._current: _ActiveCheck | None = None
        self._lock = asyncio.Lock()
        self._expiry_task: asyncio.Task[None] | None = None

    @property
    def task_ids(self) -> list[str]:
        """The IDs of the placeholder task and of its networks while a check is in progress, and otherwise empty."""
        return [plan.NAME, plan.ENCRYPTED.name] if self._current is not None or self._lock.locked() else []

    @property
    def _family(self) -> Family:
        """The IP version of the node's data-path address, at which its ports are probed."""
        return IPV6 if ":" in self._node.local_node().data_path_address else IPV4

    async def run_step(self, call: calls.NetworkExamineCall) -> calls.NetworkExamineResult:
        """Runs one step of a network check on this node: open (set up), probe the other nodes, or close (clean up).

        Raises:
            AgentError: another network check is in progress, or the request is not supported.
        """
        if len(call.nodes) > plan.MAX_NODES:
            raise AgentError(f"cannot check {len(call.nodes)} nodes; the limit is {plan.MAX_NODES}")
        arrived_ms = now_unix_ms()
        async with self._lock:
            match call.step:
                case calls.EXAMINATION_STEP_OPEN:
                    return await self._open(call)
                case calls.EXAMINATION_STEP_PROBE:
                    return await self._probe(call)
                case calls.EXAMINATION_STEP_CLOSE:
                    if self._current is not None and self._current.id == call.examination_id:
                        await self._close()
                    return calls.NetworkExamineResult(clock_unix_ms=arrived_ms)
                case step:
                    raise AgentError(f"this node does not support network check step {step}; upgrade it")

    async def probe_ports(self, call: calls.PortsProbeCall) -> calls.PortsProbeResult:
        """Probes the routes and published ports of some services from the probe host, and reports the closed ones.

        Raises:
            KernelError: the probe host cannot be created.
        """
        services = self._node.assigned().services
        has_routes = any(services[each].routes for each in call.service_ids if each in services)
        # The ports of routes belong to no service.
        owners = {*call.service_ids, ""} if has_routes else set(call.service_ids)
        targets = self._targets([port for port in self._node.ports() if port.service_id in owners])
        if not targets:
            return calls.PortsProbeResult()
        async with self._probe_host.connected(with_ipv6=_has_ipv6(targets.values())) as outside:
            results = await self._probe_own_ports(outside, targets)
        return calls.PortsProbeResult(findings=await host_probes.closed_port_findings(results.closed, self._family))

    # ---- open and close ------------------------------------------------------------------------------

    async def _open(self, call: calls.NetworkExamineCall) -> calls.NetworkExamineResult:
        current = self._current
        # A background check gives way to any other check, also to that of a new leader.
        if current is not None and current.id != call.examination_id and not current.is_background:
            raise _busy_error()
        await self._close()
        result = calls.NetworkExamineResult()
        address = self._node.local_node().data_path_address
        interface = interface_with(address) if address else None
        if interface is not None:
            result.interface, result.mtu_bytes = interface
            result.driver = local_checks.interface_driver(result.interface)
        if call.is_background:
            await self._join_and_probe_host(call, result)
            return result
        _, resolvers, names, notes = await asyncio.gather(
            self._join_and_probe_host(call, result),
            local_checks.check_resolvers(),
            self._check_names(),
            self._network_process_notes(),
        )
        result.findings.extend([*resolvers, *names, *notes])
        return result

    async def _join_and_probe_host(self, call: calls.NetworkExamineCall, result: calls.NetworkExamineResult) -> None:
        """Joins the temporary network and probes the paths through this host, adding the outcome to `result`."""
        local_node = self._node.local_node()
        position = _position(call, local_node.node_id)
        if position is None or not local_node.data_path_address:
            return
        assigned = self._node.assigned()
        is_encrypted = call.with_encryption and bool(local_node.key) and any(assigned.peers.values())
        # IPv6 would turn on the host's IPv6 forwarding, so it is tested only where a real network has done that.
        with_ipv6 = any(network.spec.enable_ipv6 for network in assigned.networks.values())
        try:
            await temporary_network.leave(self._link)
            network = await temporary_network.join(
                self._link, call, local_node, position, with_encryption=is_encrypted, with_ipv6=with_ipv6
            )
        except (LinkLost, LinkRefused, KernelError, OSError) as error:
            await temporary_network.leave(self._link)
            if call.is_background and isinstance(error, LinkLost):
                raise  # The node reports an unresponsive network process on its own, and with more patience.
            what = "cannot create an overlay network"
            result.findings.add(subject="overlay", what=what, why=str(error), advice="check orchd's log on that node")
            return
        timer = self._schedule_expiry()
        self._current = _ActiveCheck(call.examination_id, call.is_background, network, is_encrypted, timer)
        result.can_encrypt = is_encrypted
        await self._probe_own_host(self._current, result, with_ipv6=with_ipv6)

    def _schedule_expiry(self) -> asyncio.TimerHandle:
        def abandon() -> None:
            self._expiry_task = asyncio.get_running_loop().create_task(self._expire())

        return asyncio.get_running_loop().call_later(_ABANDONED_S, abandon)

    async def _expire(self) -> None:
        async with self._lock:
            log.info("doctor.abandoned")
            await self._close()

    async def _close(self) -> None:
        if self._current is not None:
            self._current.timer.cancel()
            self._current.network.responder.close()
            self._current = None
            await temporary_network.leave(self._link)

    # ---- this host -----------------------------------------------------------------------------------

    async def _probe_own_host(
        self, check: _ActiveCheck, result: calls.NetworkExamineResult, *, with_ipv6: bool
    ) -> None:
        targets = self._targets(self._node.ports())
        families = (IPV4, IPV6) if with_ipv6 else (IPV4,)
        async with self._probe_host.connected(with_ipv6=with_ipv6 or _has_ipv6(targets.values())) as outside:
            ports, check.failed_egress, proxy_findings = await asyncio.gather(
                self._probe_own_ports(outside, targets),
                host_probes.probe_egress(check.network.task, outside, families),
                self._probe_router(check.network),
            )
        result.findings.extend([*await host_probes.closed_port_findings(ports.closed, self._family), *proxy_findings])
        address = self._node.local_node().data_path_address
        result.open_ports.extend(port.port for port in ports.open if targets[port] == (address, port.port))

    def _targets(self, ports: list[IncomingPort]) -> dict[IncomingPort, Target]:
        """Chooses the ports to probe, and the local address at which to probe each of them."""
        data_path_address = self._node.local_node().data_path_address
        local = {address for addresses in addresses_by_link().values() for address in addresses}
        targets = {}
        for port in host_probes.choose_ports(ports):
            address = data_path_address if port.host_ip in ("", "0.0.0.0", "::") else port.host_ip  # noqa: S104
            # A floating IP may be on another node at present, and a port may be published for one IP version only.
            is_served = address in local and (not port.host_ip or (":" in port.host_ip) == (":" in address))
            if is_served and (port.protocol == "tcp" or ":" not in address):
                targets[port] = (address, port.port)
        return targets

    async def _probe_own_ports(self, outside: Path, targets: dict[IncomingPort, Target]) -> PortResults:
        node_id = self._node.local_node().node_id
        local_services = {
            service.service_id
            for service in self._node.assigned().services.values()
            if service.ports and any(task.node_id == node_id for each in service.networks for task in each.endpoints)
        }
        return await host_probes.probe_ports(outside, targets, local_services)

    async def _probe_router(self, network: TemporaryNetwork) -> list[calls.NodeFinding]:
        user_id = self._node.haproxy_user_id()
        return await host_probes.probe_router(network.router, user_id) if user_id else []

    async def _check_names(self) -> list[calls.NodeFinding]:
        node = self._node
        lookups = local_checks.lookups(node.assigned(), node.local_node(), node.attached(), self._namespaces)
        return await local_checks.check_names(lookups)

    async def _network_process_notes(self) -> list[calls.NodeFinding]:
        with suppress(LinkLost, LinkRefused):
            return local_checks.network_process_notes(await self._link.call(protocol.OP_STATUS, timeout_s=2))
        return []

    # ---- other nodes ---------------------------------------------------------------------------------

    async def _probe(self, call: calls.NetworkExamineCall) -> calls.NetworkExamineResult:
        result = calls.NetworkExamineResult()
        local_node = self._node.local_node()
        position = _position(call, local_node.node_id)
        check = self._current
        if check is not None and check.id != call.examination_id:
            raise _busy_error()
        if position is None or not local_node.data_path_address:
            return result
        if check is None and call.is_background:
            raise AgentError("this network check has ended")
        peers = [
            Peer(call.nodes[other], other, result.probes.add(node_id=call.nodes[other].node_id))
            for other in plan.peers_of(position, len(call.nodes))
            if call.nodes[other].data_path_address
        ]
        interface = interface_with(local_node.data_path_address)
        largest = (
            interface[1] if interface is not None else local_node.mtu + overhead_bytes(local_node.data_path_address)
        )
        if check is None:
            await peer_probes.probe_paths(peers, largest)
            return result
        reaches_other_nodes = await self._probe_peers(check, position, peers, largest)
        narrowest = min(
            (each.path_mtu_bytes for each in result.probes if each.path_mtu_bytes > SMALL_BYTES), default=largest
        )
        result.findings.extend(local_checks.check_mtus(self._node.assigned(), local_node, narrowest, largest))
        result.findings.extend(
            await host_probes.egress_findings(check.failed_egress, reaches_other_nodes=reaches_other_nodes)
            or await host_probes.default_route_findings(check.network.router)
        )
        if not all(each.overlay_small and not each.encrypted_overlay_fails for each in result.probes):
            chains = await asyncio.to_thread(
                host_probes.chains_that_drop,
                self._family,
                [Hook.INPUT, Hook.OUTPUT],
                is_marked=self._node.admits_nodes(),
            )
            result.dropping_chains.extend(chains[:_MAX_CHAINS])
        return result

    async def _probe_peers(self, check: _ActiveCheck, position: int, peers: list[Peer], largest: int) -> bool | None:
        """Runs all probes of other nodes, and returns whether the placeholder task reaches their hosts, if known."""
        answering = [peer for peer in peers if peer.node.answers]
        overhead = overhead_bytes(self._node.local_node().data_path_address)
        # Only one end of each path probes. If both began a WireGuard handshake at once, it could take five seconds.
        encrypted = [peer for peer in answering if check.is_encrypted and peer.position > position]

        async def probe_paths_and_overlay() -> None:
            await peer_probes.probe_paths(peers, largest)
            await peer_probes.probe_overlay(check.network, answering, overhead)

        async def probe_ports_and_egress() -> bool | None:
            answers = await peer_probes.probe_ports(answering)
            return await peer_probes.task_reaches_hosts(check.network, answering, answers)

        _, _, reaches_other_nodes = await asyncio.gather(
            probe_paths_and_overlay(), peer_probes.probe_encryption(check.network, encrypted), probe_ports_and_egress()
        )
        return reaches_other_nodes


def _has_ipv6(targets: Collection[Target]) -> bool:
    return any(":" in address for address, _ in targets)


def _busy_error() -> AgentError:
    return AgentError("another network check is in progress; try again in a few seconds")


def _position(call: calls.NetworkExamineCall, node_id: str) -> int | None:
    return next((index for index, node in enumerate(call.nodes) if node.node_id == node_id), None)

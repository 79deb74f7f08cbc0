"""Runs this node's steps of a cluster-wide network check (`orch doctor network`).

During a check the node has a temporary overlay network with one placeholder task, which has no container. The network
process creates that network like any other, so the results also apply to real tasks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, NamedTuple

from orch_agent.assignments import AssignedObjects
from orch_agent.doctor import local_checks, plan
from orch_agent.doctor.namespaces import run_inside
from orch_agent.doctor.responder import PORT, Responder, listening_sockets
from orch_agent.errors import AgentError, LinkLost, LinkRefused
from orch_agent.network import probe_packets
from orch_agent.network.desired_state import LocalNode, desired_network, rows_of, service_on_network
from orch_agent.network.mtu import interface_with, overhead_bytes, overlay_mtu
from orch_agent.network.probe_packets import SMALL_BYTES, Packet
from orch_agent.packet_client import PacketLink
from orch_kernel import KernelError
from orch_network import protocol
from orch_proto import node_pb2 as calls
from orch_rpc.addresses import Address, parse_address
from orch_support import loggers
from orch_support.clock import now_unix_ms

log = loggers.get("doctor")
#: A check is closed automatically after this time if the client abandons it.
_ABANDONED_S: Final = 20.0
_CONNECT_S: Final = 1.0


@dataclass(slots=True)
class _ActiveCheck:
    """A network check in progress."""

    id: str
    namespace: Path
    mtu: int
    responder: Responder
    timer: asyncio.TimerHandle


class _Reached(NamedTuple):
    """The overlay addresses that answered a small packet, a full-size packet and a TCP stream."""

    small: set[str]
    full: set[str]
    stream: set[str]


class NetworkDoctor:
    """Runs this node's part of `orch doctor network`, one check at a time.

    It sets up a temporary overlay network, probes the other nodes over it, and checks the node's own DNS and firewall.

    Args:
        link: the connection to the network process.
        local_node: returns this node's data-path settings.
        assigned: returns the node's assignments.
        attached: returns the IDs of the tasks that are attached to a network.
        namespaces: the directory in which the network process mounts network namespaces.
    """

    def __init__(
        self,
        link: PacketLink,
        local_node: Callable[[], LocalNode],
        assigned: Callable[[], AssignedObjects],
        attached: Callable[[], Collection[str]],
        namespaces: Path,
    ) -> None:
        self._link = link
        self._get_local_node = local_node
        self._assigned_objects = assigned
        self._attached = attached
        self._namespaces = namespaces
        self._current: _ActiveCheck | None = None
        self._lock = asyncio.Lock()
        self._expiry_task: asyncio.Task[None] | None = None

    @property
    def _local_node(self) -> LocalNode:
        return self._get_local_node()

    @property
    def task_ids(self) -> list[str]:
        """A list with the ID of the check's placeholder task while a check is in progress, and otherwise empty."""
        return [plan.NAME] if self._current is not None or self._lock.locked() else []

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
                    return await self._start(call)
                case calls.EXAMINATION_STEP_PROBE:
                    return await self._probe(call)
                case calls.EXAMINATION_STEP_CLOSE:
                    if self._current is not None and self._current.id == call.examination_id:
                        await self._close()
                    return calls.NetworkExamineResult(clock_unix_ms=arrived_ms)
                case step:
                    raise AgentError(f"this node does not support network check step {step}; upgrade it")

    # ---- open and close ------------------------------------------------------------------------------

    async def _start(self, call: calls.NetworkExamineCall) -> calls.NetworkExamineResult:
        if self._current is not None and self._current.id != call.examination_id:
            raise _busy_error()
        result = calls.NetworkExamineResult()
        interface = interface_with(self._local_node.data_path_address) if self._local_node.data_path_address else None
        if interface is not None:
            result.interface, result.mtu_bytes = interface
            result.driver = local_checks.interface_driver(result.interface)
        found = await asyncio.gather(
            self._join(call), local_checks.check_resolvers(), self._check_names(), self._check_network_process(call)
        )
        result.findings.extend(finding for findings in found for finding in findings)
        return result

    async def _join(self, call: calls.NetworkExamineCall) -> list[calls.NodeFinding]:
        """Creates the temporary network, attaches the placeholder task and starts responding to probes."""
        position = _position(call, self._local_node.node_id)
        if self._current is not None or position is None or not self._local_node.data_path_address:
            return []
        # Use the interface's full MTU, so that each path is measured instead of assumed.
        local_node = replace(self._local_node, mtu=overlay_mtu(self._local_node.data_path_address))
        network = desired_network(plan.network(call.data_path_port), local_node)
        assert network is not None
        planned = plan.service(call.nodes)
        (on,) = planned.networks
        service = service_on_network(planned, on, rows_of(on), self._local_node, spans=True)
        task = protocol.Task(plan.NAME, (protocol.TaskAddress(plan.NAME, str(plan.address_of(position))),), plan.NAME)
        try:
            await self._remove()
            await self._link.call(protocol.OP_NETWORK_SET, {"network": protocol.to_json(network)}, timeout_s=2)
            patch = {"network_id": plan.NAME, "service": protocol.to_json(service)}
            await self._link.call(protocol.OP_SERVICE_PATCH, patch, timeout_s=2)
            attached = await self._link.call(protocol.OP_ATTACH, {"task": protocol.to_json(task)}, timeout_s=2)
            namespace = Path(attached["netns"])
            responder = await Responder.start(*await run_inside(namespace, listening_sockets))
        except (LinkLost, LinkRefused, KernelError, OSError) as error:
            await self._remove()
            advice = "check orchd's log on that node"
            return [
                calls.NodeFinding(
                    subject="overlay", what="the node cannot create an overlay network", why=str(error), advice=advice
                )
            ]
        self._current = _ActiveCheck(call.examination_id, namespace, network.mtu, responder, self._schedule_expiry())
        return []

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
            self._current.responder.close()
            self._current = None
            await self._remove()

    async def _remove(self) -> None:
        """Removes the check's temporary network and placeholder task, even if an earlier orchd created them.

        Errors are ignored, because the periodic network reconciliation removes any leftovers.
        """
        with suppress(LinkLost, LinkRefused):
            await self._link.call(protocol.OP_DETACH, {"task_id": plan.NAME}, timeout_s=2)
            await self._link.call(protocol.OP_NETWORK_REMOVE, {"id": plan.NAME}, timeout_s=2)

    # ---- local checks --------------------------------------------------------------------------------

    async def _check_names(self) -> list[calls.NodeFinding]:
        lookups = local_checks.lookups(self._assigned_objects(), self._local_node, self._attached(), self._namespaces)
        return await local_checks.check_names(lookups)

    async def _check_network_process(self, call: calls.NetworkExamineCall) -> list[calls.NodeFinding]:
        with suppress(LinkLost, LinkRefused):
            status = await self._link.call(protocol.OP_STATUS, timeout_s=2)
            return local_checks.check_network_process(status, call.nodes, call.data_path_port)
        return []

    # ---- other nodes ---------------------------------------------------------------------------------

    async def _probe(self, call: calls.NetworkExamineCall) -> calls.NetworkExamineResult:
        position = _position(call, self._local_node.node_id)
        if position is None or not self._local_node.data_path_address:
            return calls.NetworkExamineResult()
        if self._current is not None and self._current.id != call.examination_id:
            raise _busy_error()
        peers = {plan.address_of(other): call.nodes[other] for other in plan.peers_of(position, len(call.nodes))}
        by_address = {str(address): node for address, node in peers.items() if node.data_path_address}
        own_address = self._local_node.data_path_address
        interface = interface_with(own_address)
        largest = interface[1] if interface is not None else self._local_node.mtu + overhead_bytes(own_address)
        mtus, closed = await asyncio.gather(
            asyncio.to_thread(
                probe_packets.path_mtu, [node.data_path_address for node in by_address.values()], largest
            ),
            self._closed_ports([node for node in by_address.values() if node.answers and node.manager_address]),
        )
        # Networks adapt their MTU to the path, so no task sends larger packets than this.
        path_mtus = {
            address: mtus.get(node.data_path_address, 0) - overhead_bytes(own_address)
            for address, node in by_address.items()
            if node.answers
        }
        overlay = await self._probe_overlay(path_mtus)
        forwarded = await self._forwarded(mtus)
        result = calls.NetworkExamineResult()
        narrowest = min((size for size in mtus.values() if size > SMALL_BYTES), default=largest)
        result.findings.extend(local_checks.check_mtus(self._assigned_objects(), self._local_node, narrowest, largest))
        for address, node in by_address.items():
            result.probes.add(
                node_id=node.node_id,
                answers_ping=node.data_path_address in mtus,
                path_mtu_bytes=mtus.get(node.data_path_address, 0),
                overlay_small=address in overlay.small,
                overlay_full=address in overlay.full,
                overlay_stream=address in overlay.stream,
                closed_ports=closed.get(node.node_id, ()),
                forwarded=node.data_path_address in forwarded,
            )
        return result

    async def _probe_overlay(self, path_mtus: Mapping[str, int]) -> _Reached:
        """Probes the placeholder tasks of other nodes over the temporary overlay, and returns which ones answered.

        Each gets a small packet and a full-size packet and, if the latter is answered, a TCP stream.

        Args:
            path_mtus: the measured path MTU for each overlay address, in bytes. A tiny value means that the host
                ignores large pings, so the interface's MTU is tried instead.
        """
        if self._current is None:
            return _Reached(set(), set(), set())
        mtu = self._current.mtu
        largest = {address: min(size, mtu) if size > SMALL_BYTES else mtu for address, size in path_mtus.items()}

        def probe() -> _Reached:
            sent = [Packet(address, size) for address in largest for size in (SMALL_BYTES, largest[address])]
            replies = probe_packets.echo(sent, PORT)
            small = {packet.address for packet in replies}
            full = {packet.address for packet in replies if packet.size_bytes == largest[packet.address]}
            return _Reached(small, full, probe_packets.streams(full, PORT))

        return await run_inside(self._current.namespace, probe)

    async def _forwarded(self, answering: Collection[str]) -> set[str]:
        """Pings other nodes' addresses from the placeholder task, and returns those that reply.

        `answering` are the addresses that reply to the host itself, so this tests whether the host forwards tasks'
        packets.
        """
        if self._current is None or not answering:
            return set()
        sent = [Packet(address, SMALL_BYTES) for address in answering]
        replies = await run_inside(self._current.namespace, lambda: probe_packets.ping(sent, tries=3))
        return {packet.address for packet in replies}

    @staticmethod
    async def _closed_ports(managers: list[calls.ExaminedNode]) -> dict[str, list[int]]:
        """Connects to each manager's API port and join port, and returns the ports that are unreachable, by node ID."""

        async def closed(address: Address) -> list[int]:
            try:
                async with asyncio.timeout(_CONNECT_S):
                    _, writer = await asyncio.open_connection(address.host, address.port)
            except (OSError, TimeoutError):
                return [address.port]
            writer.close()
            return []

        async def probe_manager(node: calls.ExaminedNode) -> list[int]:
            address = parse_address(node.manager_address)
            manager_port, join_port = await asyncio.gather(closed(address), closed(address.for_joining))
            return manager_port + join_port

        found = await asyncio.gather(*map(probe_manager, managers))
        return {node.node_id: ports for node, ports in zip(managers, found, strict=True)}


def _busy_error() -> AgentError:
    return AgentError("another network check is in progress; try again in a few seconds")


def _position(call: calls.NetworkExamineCall, node_id: str) -> int | None:
    return next((index for index, node in enumerate(call.nodes) if node.node_id == node_id), None)

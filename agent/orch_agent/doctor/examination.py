"""Runs this node's steps of a network examination.

During an examination the node has a temporary overlay network with one empty task. The network process creates it like
any other network, so its results also hold for real tasks.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from orch_agent.assignments import Holdings
from orch_agent.doctor import local_checks, plan
from orch_agent.doctor.namespaces import run_inside
from orch_agent.doctor.responder import PORT, Responder, listening_sockets
from orch_agent.errors import AgentError, LinkLost, LinkRefused
from orch_agent.network import probe_packets
from orch_agent.network.desired_state import Here, network_wanted, services_on_networks
from orch_agent.network.mtu import interface_with, overhead_bytes, overlay_mtu
from orch_agent.network.probe_packets import SMALL_BYTES, Packet
from orch_agent.packet_client import PacketLink
from orch_kernel import KernelError
from orch_model.support import logs
from orch_network import protocol
from orch_proto import node_pb2 as calls
from orch_rpc.addresses import Address, parse_address

log = logs.get("doctor")
#: An examination is closed automatically after this time if the client abandons it.
_ABANDONED_S: Final = 20.0
_CONNECT_S: Final = 1.0


@dataclass(slots=True)
class _Open:
    """An examination in progress."""

    id: str
    namespace: Path
    mtu: int
    responder: Responder
    timer: asyncio.TimerHandle


class NetworkDoctor:
    """Takes part in one examination at a time.

    Args:
        link: the connection to the network process.
        here: returns this node's data-path settings.
        held: returns the node's assignments.
        attached: returns the IDs of the tasks that are attached to a network.
        namespaces: the directory in which the network process mounts network namespaces.
    """

    def __init__(
        self,
        link: PacketLink,
        here: Callable[[], Here],
        held: Callable[[], Holdings],
        attached: Callable[[], Collection[str]],
        namespaces: Path,
    ) -> None:
        self._link = link
        self._find_here = here
        self._held = held
        self._attached = attached
        self._namespaces = namespaces
        self._open: _Open | None = None
        self._turn = asyncio.Lock()
        self._ending: asyncio.Task[None] | None = None

    @property
    def _here(self) -> Here:
        return self._find_here()

    @property
    def task_ids(self) -> list[str]:
        """The ID of the examination's placeholder task while one is in progress."""
        return [plan.NAME] if self._open is not None or self._turn.locked() else []

    async def examine(self, call: calls.NetworkExamineCall) -> calls.NetworkExamineResult:
        """Runs one step of an examination.

        Raises:
            AgentError: another examination is in progress, or the request is not supported.
        """
        if len(call.nodes) > plan.MAX_NODES:
            raise AgentError(f"cannot examine {len(call.nodes)} nodes; the limit is {plan.MAX_NODES}")
        arrived_ms = time.time_ns() // 1_000_000
        async with self._turn:
            match call.step:
                case calls.EXAMINATION_STEP_OPEN:
                    return await self._begin(call)
                case calls.EXAMINATION_STEP_PROBE:
                    return await self._probe(call)
                case calls.EXAMINATION_STEP_CLOSE:
                    if self._open is not None and self._open.id == call.examination_id:
                        await self._end()
                    return calls.NetworkExamineResult(clock_unix_ms=arrived_ms)
                case step:
                    raise AgentError(f"this node does not support examination step {step}; upgrade it")

    # ---- open and close ------------------------------------------------------------------------------

    async def _begin(self, call: calls.NetworkExamineCall) -> calls.NetworkExamineResult:
        if self._open is not None and self._open.id != call.examination_id:
            raise _another()
        result = calls.NetworkExamineResult()
        interface = interface_with(self._here.data_path_address) if self._here.data_path_address else None
        if interface is not None:
            result.interface, result.mtu_bytes = interface
            result.driver = local_checks.driver_of(result.interface)
            result.overlay_mtu_bytes = self._here.mtu
        found = await asyncio.gather(
            self._join(call), local_checks.complaints_about_resolvers(), self._names(), self._network_process(call)
        )
        result.complaints.extend(complaint for complaints in found for complaint in complaints)
        return result

    async def _join(self, call: calls.NetworkExamineCall) -> list[calls.NodeFinding]:
        """Creates the temporary network, attaches the placeholder task and starts responding to probes."""
        position = _position(call, self._here.node_id)
        if self._open is not None or position is None or not self._here.data_path_address:
            return []
        # Use the interface's full MTU, so that each path is measured instead of assumed.
        here = replace(self._here, mtu=overlay_mtu(self._here.data_path_address))
        network = network_wanted(plan.network(call.data_path_port), here)
        assert network is not None
        known = services_on_networks(plan.service(call.nodes), self._here, {plan.NAME})[plan.NAME]
        task = protocol.Task(plan.NAME, (protocol.TaskAddress(plan.NAME, str(plan.address_of(position))),), plan.NAME)
        try:
            await self._remove()
            await self._link.call(protocol.OP_NETWORK_SET, {"network": protocol.to_json(network)}, timeout_s=2)
            services = {"network_id": plan.NAME, "services": [protocol.to_json(known)]}
            await self._link.call(protocol.OP_SERVICES_SET, services, timeout_s=2)
            made = await self._link.call(protocol.OP_ATTACH, {"task": protocol.to_json(task)}, timeout_s=2)
            namespace = Path(made["netns"])
            responder = await Responder.start(*await run_inside(namespace, listening_sockets))
        except (LinkLost, LinkRefused, KernelError, OSError) as error:
            await self._remove()
            advice = "check orchd's log on that node"
            return [
                calls.NodeFinding(
                    subject="overlay", what="the node cannot create an overlay network", why=str(error), advice=advice
                )
            ]
        self._open = _Open(call.examination_id, namespace, network.mtu, responder, self._end_later())
        return []

    def _end_later(self) -> asyncio.TimerHandle:
        def abandon() -> None:
            self._ending = asyncio.get_running_loop().create_task(self._end_abandoned())

        return asyncio.get_running_loop().call_later(_ABANDONED_S, abandon)

    async def _end_abandoned(self) -> None:
        async with self._turn:
            log.info("doctor.abandoned")
            await self._end()

    async def _end(self) -> None:
        if self._open is not None:
            self._open.timer.cancel()
            self._open.responder.close()
            self._open = None
            await self._remove()

    async def _remove(self) -> None:
        """Removes the temporary network, even one from an earlier orchd. On failure, reconciliation removes it."""
        with suppress(LinkLost, LinkRefused):
            await self._link.call(protocol.OP_DETACH, {"task_id": plan.NAME}, timeout_s=2)
            await self._link.call(protocol.OP_NETWORK_REMOVE, {"id": plan.NAME}, timeout_s=2)

    # ---- local checks --------------------------------------------------------------------------------

    async def _names(self) -> list[calls.NodeFinding]:
        wanted = local_checks.lookups(self._held(), self._here, self._attached(), self._namespaces)
        return await local_checks.complaints_about_names(wanted)

    async def _network_process(self, call: calls.NetworkExamineCall) -> list[calls.NodeFinding]:
        with suppress(LinkLost, LinkRefused):
            status = await self._link.call(protocol.OP_STATUS, timeout_s=2)
            return local_checks.complaints_of_network_process(status, call.nodes, call.data_path_port)
        return []

    # ---- other nodes ---------------------------------------------------------------------------------

    async def _probe(self, call: calls.NetworkExamineCall) -> calls.NetworkExamineResult:
        position = _position(call, self._here.node_id)
        if position is None or not self._here.data_path_address:
            return calls.NetworkExamineResult()
        if self._open is not None and self._open.id != call.examination_id:
            raise _another()
        peers = {plan.address_of(other): call.nodes[other] for other in plan.peers_of(position, len(call.nodes))}
        by_address = {str(address): node for address, node in peers.items() if node.data_path_address}
        own_address = self._here.data_path_address
        interface = interface_with(own_address)
        largest = interface[1] if interface is not None else self._here.mtu + overhead_bytes(own_address)
        mtus, closed = await asyncio.gather(
            asyncio.to_thread(
                probe_packets.path_mtu, [node.data_path_address for node in by_address.values()], largest
            ),
            self._closed_ports([node for node in by_address.values() if node.answers and node.manager_address]),
        )
        # Networks adapt their MTU to the path, so no task sends larger packets than this.
        passing = {
            address: mtus.get(node.data_path_address, 0) - overhead_bytes(own_address)
            for address, node in by_address.items()
            if node.answers
        }
        overlay = await self._probe_overlay(passing)
        forwarded = await self._forwarded(mtus)
        result = calls.NetworkExamineResult()
        narrowest = min((size for size in mtus.values() if size > SMALL_BYTES), default=largest)
        result.complaints.extend(local_checks.complaints_about_sizes(self._held(), self._here, narrowest, largest))
        for address, node in by_address.items():
            small, full, stream = (address in reached for reached in overlay)
            result.probes.add(
                node_id=node.node_id,
                answers_ping=node.data_path_address in mtus,
                path_mtu_bytes=mtus.get(node.data_path_address, 0),
                overlay_small=small,
                overlay_full=full,
                overlay_stream=stream,
                closed_ports=closed.get(node.node_id, ()),
                forwarded=node.data_path_address in forwarded,
            )
        return result

    async def _probe_overlay(self, passing: Mapping[str, int]) -> tuple[set[str], set[str], set[str]]:
        """Returns the addresses reached by a small packet, by a full-size packet and by a TCP stream.

        Args:
            passing: the measured path MTU for each address, in bytes. A tiny value means that the host ignores large
                pings, so the interface's MTU is tried instead.
        """
        if self._open is None:
            return set(), set(), set()
        mtu = self._open.mtu
        largest = {address: min(size, mtu) if size > SMALL_BYTES else mtu for address, size in passing.items()}

        def probe() -> tuple[set[str], set[str], set[str]]:
            sent = [Packet(address, size) for address in largest for size in (SMALL_BYTES, largest[address])]
            back = probe_packets.echo(sent, PORT)
            small = {packet.address for packet in back}
            full = {packet.address for packet in back if packet.size_bytes == largest[packet.address]}
            return small, full, probe_packets.streams(full, PORT)

        return await run_inside(self._open.namespace, probe)

    async def _forwarded(self, answering: Collection[str]) -> set[str]:
        """Returns which of the reachable node addresses can also be reached from inside a task."""
        if self._open is None or not answering:
            return set()
        sent = [Packet(address, SMALL_BYTES) for address in answering]
        return {
            packet.address
            for packet in await run_inside(self._open.namespace, lambda: probe_packets.ping(sent, tries=3))
        }

    @staticmethod
    async def _closed_ports(managers: list[calls.ExaminedNode]) -> dict[str, list[int]]:
        """Returns the manager and join ports that do not accept connections, by node ID."""

        async def closed(address: Address) -> list[int]:
            try:
                async with asyncio.timeout(_CONNECT_S):
                    _, writer = await asyncio.open_connection(address.host, address.port)
            except (OSError, TimeoutError):
                return [address.port]
            writer.close()
            return []

        async def of_manager(node: calls.ExaminedNode) -> list[int]:
            address = parse_address(node.manager_address)
            return [
                port for found in await asyncio.gather(*map(closed, (address, address.for_joining))) for port in found
            ]

        found = await asyncio.gather(*map(of_manager, managers))
        return {node.node_id: ports for node, ports in zip(managers, found, strict=True)}


def _another() -> AgentError:
    return AgentError("another examination of the network is in progress; try again in a few seconds")


def _position(call: calls.NetworkExamineCall, node_id: str) -> int | None:
    return next((place for place, node in enumerate(call.nodes) if node.node_id == node_id), None)

"""A node's part in an examination of the network, step by step.

For the time of an examination the node has a network of its own beside those of its tasks, made by the same process in
the same way, with one task that nothing runs in: what gets through there gets through between tasks.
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
from orch_agent.doctor import own, plan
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
#: How long after its last step an examination that nobody ends is ended.
_ABANDONED_S: Final = 20.0
_CONNECT_S: Final = 1.0


@dataclass(slots=True)
class _Open:
    """An examination that this node takes part in."""

    id: str
    namespace: Path
    mtu: int
    responder: Responder
    timer: asyncio.TimerHandle


class NetworkDoctor:
    """Takes part in examinations, one at a time.

    Args:
        link: the connection to the network process.
        here: gives what this node is to others.
        held: gives what is assigned to it.
        attached: gives the ids of its tasks that have a network.
        namespaces: where the network process mounts them.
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
        """The task that stands for this node in an examination, while there is one."""
        return [plan.NAME] if self._open is not None or self._turn.locked() else []

    async def examine(self, call: calls.NetworkExamineCall) -> calls.NetworkExamineResult:
        """Does one step.

        Raises:
            AgentError: another examination is under way, or this one is not.
        """
        if len(call.nodes) > plan.MAX_NODES:
            raise AgentError(f"an examination of {len(call.nodes)} nodes; {plan.MAX_NODES} are possible at most")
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
                    raise AgentError(f"this node does not know step {step} of an examination; upgrade it")

    # ---- open and close ------------------------------------------------------------------------------

    async def _begin(self, call: calls.NetworkExamineCall) -> calls.NetworkExamineResult:
        if self._open is not None and self._open.id != call.examination_id:
            raise _another()
        result = calls.NetworkExamineResult()
        interface = interface_with(self._here.data_path_address) if self._here.data_path_address else None
        if interface is not None:
            result.interface, result.mtu_bytes = interface
            result.driver = own.driver_of(result.interface)
            result.overlay_mtu_bytes = self._here.mtu
        found = await asyncio.gather(
            self._join(call), own.complaints_about_resolvers(), self._names(), self._network_process(call)
        )
        result.complaints.extend(complaint for complaints in found for complaint in complaints)
        return result

    async def _join(self, call: calls.NetworkExamineCall) -> list[calls.NodeFinding]:
        """Makes the network, with this node's task in it, and answers there."""
        position = _position(call, self._here.node_id)
        if self._open is not None or position is None or not self._here.data_path_address:
            return []
        # As large as the interface allows: what passes on each way is measured, and not taken from what is known.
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
            advice = "look into the log of orchd on that node"
            return [
                calls.NodeFinding(
                    subject="overlay", what="the node cannot make an overlay network", why=str(error), advice=advice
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
        """Removes what this or an earlier orchd made for an examination; with the network process away, later."""
        with suppress(LinkLost, LinkRefused):
            await self._link.call(protocol.OP_DETACH, {"task_id": plan.NAME}, timeout_s=2)
            await self._link.call(protocol.OP_NETWORK_REMOVE, {"id": plan.NAME}, timeout_s=2)

    # ---- the node itself -----------------------------------------------------------------------------

    async def _names(self) -> list[calls.NodeFinding]:
        wanted = own.lookups(self._held(), self._here, self._attached(), self._namespaces)
        return await own.complaints_about_names(wanted)

    async def _network_process(self, call: calls.NetworkExamineCall) -> list[calls.NodeFinding]:
        with suppress(LinkLost, LinkRefused):
            status = await self._link.call(protocol.OP_STATUS, timeout_s=2)
            return own.complaints_of_network_process(status, call.nodes, call.data_path_port)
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
        # Networks follow what passes on the way to other nodes, so no task sends more than that.
        passing = {
            address: mtus.get(node.data_path_address, 0) - overhead_bytes(own_address)
            for address, node in by_address.items()
            if node.answers
        }
        overlay = await self._probe_overlay(passing)
        forwarded = await self._forwarded(mtus)
        result = calls.NetworkExamineResult()
        narrowest = min((size for size in mtus.values() if size > SMALL_BYTES), default=largest)
        result.complaints.extend(own.complaints_about_sizes(self._held(), self._here, narrowest, largest))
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
        """The addresses that a small packet, the largest packet, and a stream reach.

        Args:
            passing: what is known to pass on the way to each address, in bytes; where that is next to nothing, the
                host answers no large pings, and what the interface takes is tried.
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
        """The nodes' own addresses that a task of this node reaches, of those that the node itself reaches."""
        if self._open is None or not answering:
            return set()
        sent = [Packet(address, SMALL_BYTES) for address in answering]
        return {
            packet.address
            for packet in await run_inside(self._open.namespace, lambda: probe_packets.ping(sent, tries=3))
        }

    @staticmethod
    async def _closed_ports(managers: list[calls.ExaminedNode]) -> dict[str, list[int]]:
        """The ports of managers that take no connection, by node id: that for members, and that for joining."""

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
    return AgentError("another examination of the network is under way; repeat this one in some seconds")


def _position(call: calls.NetworkExamineCall, node_id: str) -> int | None:
    return next((place for place, node in enumerate(call.nodes) if node.node_id == node_id), None)

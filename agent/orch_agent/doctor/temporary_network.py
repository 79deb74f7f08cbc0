"""Creates and removes a node's part of the temporary network on which a network check runs.

The network has one placeholder task on each node, without a container. The network process creates it like any other
network, so the results also apply to real tasks. If the check includes encryption, the task has a second network.
"""

from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from orch_agent.doctor import plan
from orch_agent.doctor.namespaces import run_inside
from orch_agent.doctor.responder import Responder, listening_sockets
from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.network.desired_state import LocalNode, desired_network, rows_of, service_on_network
from orch_agent.network.mtu import overlay_mtu
from orch_agent.packet_client import PacketLink
from orch_network import limits, protocol
from orch_proto.node_pb2 import NetworkExamineCall

_TIMEOUT_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class TemporaryNetwork:
    """A node's part of the temporary network."""

    #: The network namespaces of the placeholder task and of the plain network's router.
    task: Path
    router: Path
    #: The MTU of the plain network, in bytes.
    mtu: int
    responder: Responder


async def join(
    link: PacketLink,
    call: NetworkExamineCall,
    local_node: LocalNode,
    position: int,
    *,
    with_encryption: bool,
    with_ipv6: bool,
) -> TemporaryNetwork:
    """Creates the temporary network, attaches the placeholder task, and starts to answer other nodes' probes.

    Args:
        link: the connection to the network process.
        call: the first step of the check.
        local_node: this node, which must have a data-path address.
        position: the node's index in the call's list of nodes.
        with_encryption: whether to join the encrypted network too.
        with_ipv6: whether the task gets an IPv6 address for its outgoing connections.

    Raises:
        LinkLost: the network process does not respond.
        LinkRefused, KernelError, OSError: the network cannot be created. The caller must call `leave`.
    """
    requested_mtus = {
        # The interface's full MTU, so that each path is measured instead of assumed.
        plan.PLAIN: overlay_mtu(local_node.data_path_address),
        # All encrypted networks share a WireGuard device, which gets the largest of their MTUs and pads packets up to
        # it. A large MTU here would make the packets of real networks too large for a narrow path.
        plan.ENCRYPTED: limits.MIN_MTU,
    }
    addresses = []
    mtus = {}
    overlays = [plan.PLAIN, plan.ENCRYPTED] if with_encryption else [plan.PLAIN]
    for overlay in overlays:
        has_ipv6 = with_ipv6 and overlay is plan.PLAIN
        planned_network = overlay.network(call.data_path_port, with_ipv6=has_ipv6)
        network = desired_network(planned_network, replace(local_node, mtu=requested_mtus[overlay]))
        assert network is not None
        await link.call(protocol.OP_NETWORK_SET, {"network": protocol.to_json(network)}, timeout_s=_TIMEOUT_S)
        planned = overlay.service(call.nodes)
        (attachment,) = planned.networks
        service = service_on_network(planned, attachment, rows_of(attachment), local_node, spans=True)
        patch = {"network_id": overlay.name, "service": protocol.to_json(service)}
        await link.call(protocol.OP_SERVICE_PATCH, patch, timeout_s=_TIMEOUT_S)
        address6 = str(plan.IPV6_ADDRESS) if has_ipv6 else ""
        addresses.append(protocol.TaskAddress(overlay.name, overlay.address_of(position), address6))
        mtus[overlay] = network.mtu
    task = protocol.Task(plan.NAME, tuple(addresses), plan.PLAIN.name)
    attached = await link.call(protocol.OP_ATTACH, {"task": protocol.to_json(task)}, timeout_s=_TIMEOUT_S)
    namespace = Path(protocol.read_attached(attached))
    responder = await Responder.start(*await run_inside(namespace, listening_sockets))
    return TemporaryNetwork(namespace, namespace.with_name(f"net-{plan.PLAIN.name}"), mtus[plan.PLAIN], responder)


async def leave(link: PacketLink) -> None:
    """Removes the temporary networks and the placeholder task, even if an earlier orchd has created them.

    Errors are ignored, because the periodic network reconciliation removes any leftovers.
    """
    with suppress(LinkLost, LinkRefused):
        await link.call(protocol.OP_DETACH, {"task_id": plan.NAME}, timeout_s=_TIMEOUT_S)
        for overlay in (plan.PLAIN, plan.ENCRYPTED):
            await link.call(protocol.OP_NETWORK_REMOVE, {"id": overlay.name}, timeout_s=_TIMEOUT_S)

"""Checks whether published ports are free on this node or used by another process."""

from collections.abc import Iterable
from typing import Final

from orch_agent.packet_client import PacketLink
from orch_kernel import KernelError
from orch_model.network.published_ports import is_interface_name
from orch_network import protocol
from orch_network.host.features import addresses_by_link
from orch_proto import node_pb2 as calls
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_support import loggers

log = loggers.get("network")
#: An address that no node has (RFC 5737).
NO_ADDRESS: Final = "192.0.2.0"
#: The network process's names for port protocols.
PROTOCOLS = {types.PORT_PROTOCOL_TCP: "tcp", types.PORT_PROTOCOL_UDP: "udp", types.PORT_PROTOCOL_SCTP: "sctp"}


def addresses_at(host_ip: str) -> list[str]:
    """Returns the addresses to publish a port on. An interface name expands to its current addresses."""
    if not is_interface_name(host_ip):
        return [host_ip]
    try:
        return addresses_by_link().get(host_ip, [])
    except KernelError as error:
        log.warning("network.addresses_unreadable", interface=host_ip, why=str(error))
        return []


async def try_ports(network: PacketLink, ports: Iterable[types.PortConfig]) -> list[calls.PortProbe]:
    """Asks the network process whether ports could be published on this node.

    Args:
        network: the link to the network process.
        ports: the ports, with their published numbers set.

    Returns:
        A result for each port, which says what already uses the port, and whether the node lacks its address.

    Raises:
        LinkLost, LinkRefused: the request failed.
    """
    candidates = []
    for port in ports:
        # An interface without an address is reported like an address that the node lacks.
        addresses = addresses_at(port.host_ip) or [NO_ADDRESS]
        candidates.append((port, addresses[0]))
    if not candidates:
        return []
    keys = [
        {"host_ip": address, "protocol": PROTOCOLS.get(port.protocol, "tcp"), "published": port.published_port}
        for port, address in candidates
    ]
    response = await network.call(protocol.OP_PORTS_TRY, {"ports": keys}, retry=True)
    return [
        calls.PortProbe(port=port, used_by=used_by, lacks_address=lacks)
        for (port, _), used_by, lacks in zip(
            candidates, response[protocol.PORTS_USED_BY], response["lacks_address"], strict=True
        )
    ]


def describe(port: types.PortConfig) -> str:
    """Formats a published port, such as 8080/tcp."""
    return f"{port.published_port}/{PROTOCOLS.get(port.protocol, 'tcp')}"


def ports_in_host_mode(task: objects.Task) -> list[types.PortStatus]:
    """Returns the status of a task's host-mode ports."""
    return [
        types.PortStatus(
            protocol=port.protocol,
            target_port=port.target_port,
            published_port=port.published_port,
            host_ip=port.host_ip,
            mode=port.mode,
        )
        for port in task.endpoint.ports
        if port.mode == types.PUBLISH_MODE_HOST
    ]

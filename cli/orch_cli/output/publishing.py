"""Describes a service's published ports and the client address that its tasks see."""

from collections.abc import Iterable

from orch_cli.output.tasks import join_ports
from orch_proto.types_pb2 import PORT_PROTOCOL_TCP, PUBLISH_MODE_HOST, Endpoint, PortConfig


def publishing_lines(name: str, endpoint: Endpoint) -> list[str]:
    """Describes a service's published ports, with one line for each publishing mode that it uses.

    Args:
        name: the service name to show.
        endpoint: the allocated endpoint, with dynamic ports filled in.
    """
    host_ports = [port for port in endpoint.ports if port.mode == PUBLISH_MODE_HOST]
    everywhere = [port for port in endpoint.ports if port.mode != PUBLISH_MODE_HOST]
    version = endpoint.spec.proxy_protocol
    proxied = [port for port in everywhere if _is_proxied(port, endpoint)]
    modes = (
        (host_ports, "on nodes with a task; tasks see the client's address"),
        (proxied, f"on every node; tasks receive the client's address (PROXY protocol v{version})"),
        ([port for port in everywhere if port not in proxied], "on every node"),
    )
    return [f"{name}: {join_ports(ports)} {how}" for ports, how in modes if ports]


def address_note(endpoints: Iterable[Endpoint]) -> str:
    """Returns a note that tasks may see a node's address instead of the client's, or an empty string.

    The note applies if any of the endpoints publishes a port on every node without the PROXY protocol. A deploy prints
    it once for all of its new services.
    """
    ports = (port for each in endpoints for port in each.ports if not _is_proxied(port, each))
    if all(port.mode == PUBLISH_MODE_HOST for port in ports):
        return ""
    return "Tasks see the client's address if the receiving node runs a task, otherwise that node's"


def _is_proxied(port: PortConfig, endpoint: Endpoint) -> bool:
    return bool(endpoint.spec.proxy_protocol) and port.protocol == PORT_PROTOCOL_TCP

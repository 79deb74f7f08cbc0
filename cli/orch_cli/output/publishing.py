"""Describes a service's published ports and the client address that its tasks see."""

from __future__ import annotations

from orch_cli.output.tasks import join_ports
from orch_proto.types_pb2 import PORT_PROTOCOL_TCP, PUBLISH_MODE_HOST, Endpoint


def publishing_lines(name: str, endpoint: Endpoint) -> list[str]:
    """Returns one line for each publishing mode that a service uses.

    Args:
        name: the service name to show.
        endpoint: the allocated endpoint, with dynamic ports filled in.
    """
    host_ports = [port for port in endpoint.ports if port.mode == PUBLISH_MODE_HOST]
    everywhere = [port for port in endpoint.ports if port.mode != PUBLISH_MODE_HOST]
    version = endpoint.spec.proxy_protocol
    proxied = [port for port in everywhere if version and port.protocol == PORT_PROTOCOL_TCP]
    preserved = "tasks see the client's address"
    modes = (
        (host_ports, f"on nodes with a task; {preserved}"),
        (proxied, f"on every node; tasks receive the client's address (PROXY protocol v{version})"),
        (
            [port for port in everywhere if port not in proxied],
            f"on every node; {preserved} if the receiving node runs a task, otherwise that node's",
        ),
    )
    return [f"{name}: {join_ports(ports)} {how}" for ports, how in modes if ports]

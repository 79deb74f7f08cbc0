"""Lists the ports on which this node expects connections from other hosts."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

from orch_network.protocol import PublishedPort
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import ServiceEndpoints


@dataclass(frozen=True, slots=True)
class IncomingPort:
    """A port that the host's firewall must let clients reach."""

    #: "tcp", "udp" or "sctp".
    protocol: str
    port: int
    #: What the port is for: "HTTP routes", or the name of the service that publishes it.
    purpose: str
    #: Whether the host forwards the connections to a router, instead of accepting them itself.
    is_forwarded: bool
    #: The host address at which the port is published, as in `PublishedPort`. Empty for all addresses.
    host_ip: str = ""
    service_id: str = ""


ROUTE_PORTS: Final = (
    IncomingPort("tcp", defaults.HTTP_PORT, "HTTP routes", is_forwarded=False),
    IncomingPort("tcp", defaults.HTTPS_PORT, "HTTPS routes", is_forwarded=False),
)


def service_ports(
    published: Iterable[PublishedPort], services: Mapping[str, ServiceEndpoints], *, serves_routes: bool
) -> list[IncomingPort]:
    """Returns the ports at which other hosts reach services on this node. Ports on loopback addresses are left out.

    Args:
        published: the node's published ports, from `NetworkSync.published`.
        services: the assigned services by ID, which supply the names.
        serves_routes: whether to include ports 80 and 443.
    """
    ports = list(ROUTE_PORTS) if serves_routes else []
    for port in sorted(published, key=lambda each: (each.published, each.protocol, each.host_ip)):
        is_loopback = port.host_ip and ip_address(port.host_ip).is_loopback
        if is_loopback or port.service_id not in services:
            continue
        name = services[port.service_id].name
        is_forwarded = not port.proxy_protocol
        ports.append(IncomingPort(port.protocol, port.published, name, is_forwarded, port.host_ip, port.service_id))
    return ports

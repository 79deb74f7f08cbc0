"""Published ports as values: what is allowed beside what, and what each is called."""

from __future__ import annotations

from collections.abc import Iterable

from orch_network.addresses import parse_address
from orch_network.datapath.router import Router
from orch_network.errors import Conflict, InvalidRequest
from orch_network.protocol import PublishedPort


def check_port(port: PublishedPort, others: Iterable[PublishedPort], router: Router) -> None:
    """Rejects a port that has endpoints outside its network, or a different target on another host address."""
    for address in port.endpoints:
        if router.side(parse_address(address, "endpoint")) is None:
            raise InvalidRequest(f"port {describe(port)}: endpoint {address} is not in {router.subnets}")
    for other in others:
        same = (other.protocol, other.published, other.network_id) == (
            port.protocol,
            port.published,
            port.network_id,
        )
        if same and (other.target, other.service_id) != (port.target, port.service_id):
            raise Conflict(
                f"port {describe(port)} targets {port.service_id}:{port.target}, but on another host address "
                f"it targets {other.service_id}:{other.target}; a port can have only one target per network, "
                "so use another port"
            )


def ports_of_network(ports: Iterable[PublishedPort], network_id: str) -> dict[tuple[str, int], PublishedPort]:
    """Returns a network's published ports by (protocol, published)."""
    return {(port.protocol, port.published): port for port in ports if port.network_id == network_id}


def describe(port: PublishedPort) -> str:
    """Formats a port for messages, as in 192.0.2.1:8080/tcp."""
    address = f"{port.host_ip}:" if port.host_ip else ""
    if ":" in port.host_ip:
        address = f"[{port.host_ip}]:"
    return f"{address}{port.published}/{port.protocol}"


def port_file(port: PublishedPort) -> str:
    """Returns the port's key in the store."""
    return f"{port.host_ip or 'any'}+{port.protocol}+{port.published}"

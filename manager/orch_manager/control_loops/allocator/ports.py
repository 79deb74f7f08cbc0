"""Allocates published ports. An ingress port belongs to a single service across the cluster."""

from collections.abc import Container, Iterator, Sequence

from orch_model.enums import protocol_name
from orch_model.ingress.routes_and_ports import port_kind
from orch_model.network.published_ports import ClusterPorts, host_port_of
from orch_proto import defaults
from orch_proto.types_pb2 import PortConfig, PortProtocol

#: A range from which a dynamic port is chosen: (protocol, first port number, last port number).
type _Pool = tuple[PortProtocol.ValueType, int, int]


class PortAllocations:
    """Tracks the published ports of all services, and chooses dynamic ports.

    The ports of standalone containers are recorded only so that they are not chosen as dynamic ports. Admission checks
    a container's ports for conflicts when the container starts.
    """

    def __init__(self) -> None:
        self._reserved: dict[str, list[PortConfig]] = {}
        self._ports, self._container_ports = ClusterPorts(), ClusterPorts()

    def owner_of(self, port: PortConfig, besides: str = "") -> str:
        """Returns the ID of a service other than `besides` that publishes a conflicting port, or ""."""
        return self._ports.owner_of(port, besides)

    def reserve(self, service_id: str, ports: Sequence[PortConfig], *, is_container: bool = False) -> None:
        """Replaces the ports recorded for a service."""
        self.release(service_id)
        self._reserved[service_id] = list(ports)
        (self._container_ports if is_container else self._ports).add(ports, service_id)

    def release(self, service_id: str) -> None:
        """Releases a service's ports."""
        reserved = self._reserved.pop(service_id, ())
        self._ports.discard(reserved, service_id)
        self._container_ports.discard(reserved, service_id)

    def allocate(
        self,
        service_id: str,
        desired: Sequence[PortConfig],
        current: Sequence[PortConfig],
        *,
        is_container: bool = False,
        kept: Sequence[PortConfig] = (),
    ) -> tuple[list[PortConfig], str]:
        """Allocates a service's published ports.

        Args:
            service_id: the service that publishes the ports.
            desired: the ports in the service's spec. Published port 0 requests a dynamic port.
            current: the service's current ports, whose dynamic numbers are preserved.
            is_container: whether the service is a standalone container, whose ports are not checked for conflicts here.
            kept: the service's ports in `Service.routes_and_ports`. During a release, another service of its stack may
                have them too.

        Returns:
            The allocated ports and "", or an empty list and the reason for the failure.
        """
        named = {_protocol_and_number(port) for port in desired if port.published_port}
        retained: dict[tuple[int, int, int, str], list[int]] = {}
        for port in current:
            if _protocol_and_number(port) not in named:
                retained.setdefault(port_kind(port), []).append(port.published_port)
        # A new dynamic port must not take a number that a later port in the list already has.
        kinds = {port_kind(port) for port in desired if not port.published_port}
        reserved = named | {_protocol_and_number(port) for port in current if port_kind(port) in kinds}
        shared = set(map(host_port_of, kept))
        reserved |= set(map(_protocol_and_number, kept))
        free = {pool: self._free_numbers(pool, service_id, reserved) for pool in set(map(_pool, desired))}
        result: list[PortConfig] = []
        for spec in desired:
            port = PortConfig()
            port.CopyFrom(spec)
            if not port.published_port:
                before = retained.get(port_kind(port))
                port.published_port = before.pop(0) if before else next(free[_pool(port)], 0)
                if not port.published_port:
                    _, first, last = _pool(port)
                    return [], f"no port is left between {first} and {last}: specify a published port"
                # Port ranges may overlap, so another range could offer the same number.
                reserved.add(_protocol_and_number(port))
            elif not is_container and host_port_of(port) not in shared:
                owner = self.owner_of(port, service_id)
                if owner:
                    name = f"{port.published_port}/{protocol_name(port.protocol)}"
                    return [], f"port {name} is published by service {owner}"
            result.append(port)
        self.reserve(service_id, result, is_container=is_container)
        return result, ""

    def _free_numbers(self, pool: _Pool, service_id: str, reserved: Container[tuple[int, int]]) -> Iterator[int]:
        """Yields the port numbers in a range that are neither `reserved` nor published by another service."""
        protocol, first, last = pool
        for number in range(first, last + 1):
            candidate = PortConfig(protocol=protocol, published_port=number)
            is_taken = self.owner_of(candidate, service_id) or self._container_ports.owner_of(candidate, service_id)
            if (protocol, number) not in reserved and not is_taken:
                yield number


def _pool(port: PortConfig) -> _Pool:
    first, last = port.range_first or defaults.DYNAMIC_PORT_FIRST, port.range_last or defaults.DYNAMIC_PORT_LAST
    return port.protocol or PortProtocol.PORT_PROTOCOL_TCP, first, last


def _protocol_and_number(port: PortConfig) -> tuple[int, int]:
    _, protocol, number = host_port_of(port)
    return protocol, number

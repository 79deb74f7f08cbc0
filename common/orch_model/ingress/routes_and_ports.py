"""Reads the routes and published ports of a service. `orch_manager.releases.routes_and_ports` has the rules.

A service *declares* those in its spec. It *claims* these and those that it keeps from before, and no other owner can
take them. It *serves* those that it claims, unless they are pending because another service of its stack serves them.
"""

from __future__ import annotations

from collections.abc import Iterable

from orch_model.ingress.syntax import route_name
from orch_model.network.published_ports import host_port_of, protocol_name
from orch_proto.objects_pb2 import RouteOrPort, Service
from orch_proto.types_pb2 import PortConfig, Route


def port_name(port: PortConfig) -> str:
    """Returns a name such as "8080/tcp". All addresses on which a service publishes it have the same target."""
    return f"{port.published_port}/{protocol_name(port.protocol)}"


def port_kind(port: PortConfig) -> tuple[int, int, int, str]:
    """Returns the key that identifies a dynamic port across updates."""
    return port.target_port, port.protocol, port.mode, port.host_ip


def routes_among(routes_and_ports: Iterable[RouteOrPort]) -> list[Route]:
    """Returns only the routes."""
    return [each.route for each in routes_and_ports if each.HasField("route")]


def ports_among(routes_and_ports: Iterable[RouteOrPort]) -> list[PortConfig]:
    """Returns only the published ports."""
    return [each.port for each in routes_and_ports if each.HasField("port")]


def claimed_routes(service: Service) -> list[Route]:
    """Returns the routes that a service declares or keeps."""
    declared = service.spec.endpoint.routes
    if not service.routes_and_ports:
        return list(declared)
    names = set(map(route_name, declared))
    return [*declared, *(route for route in routes_among(service.routes_and_ports) if route_name(route) not in names)]


def claims_route_to_tasks(service: Service) -> bool:
    """Returns whether a service claims a route that is not a redirect."""
    return any(not route.redirect for route in claimed_routes(service))


def served_routes(service: Service) -> list[Route]:
    """Returns the routes that lead to a service now."""
    if service.pending_delete:
        return []
    elsewhere = set(map(route_name, routes_among(each for each in service.routes_and_ports if each.is_pending)))
    return [route for route in claimed_routes(service) if route_name(route) not in elsewhere]


def claimed_ports(service: Service) -> list[PortConfig]:
    """Returns the ports that a service has, keeps or asks for. A port may occur more than once."""
    return [*service.endpoint.ports, *ports_among(service.routes_and_ports), *service.spec.endpoint.ports]


def pending_ports(service: Service) -> list[PortConfig]:
    """Returns the ports that a service claims, and that another one serves."""
    return ports_among(each for each in service.routes_and_ports if each.is_pending)


def served_ports(service: Service) -> list[PortConfig]:
    """Returns the published ports that lead to a service now."""
    listed = set(map(host_port_of, ports_among(service.routes_and_ports)))
    others = [port for port in service.endpoint.ports if host_port_of(port) not in listed]
    return others + ports_among(each for each in service.routes_and_ports if not each.is_pending)


def numbered_ports(service: Service, declared: Iterable[PortConfig]) -> list[PortConfig]:
    """Returns the ports of one of a service's revisions, the dynamic ones with the numbers that they still have."""
    declared = list(declared)
    fixed = set(map(host_port_of, declared))
    dynamic: dict[object, list[PortConfig]] = {}
    for port in (*service.endpoint.ports, *ports_among(service.routes_and_ports)):
        if host_port_of(port) not in fixed:
            dynamic.setdefault(port_kind(port), []).append(port)
    ports = []
    for port in declared:
        if port.published_port:
            ports.append(port)
        elif dynamic.get(port_kind(port)):
            ports.append(dynamic[port_kind(port)].pop(0))
    return ports

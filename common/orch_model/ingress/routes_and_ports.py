"""Reads which routes and published ports a service has, including during a release that changes them.

A service *declares* the routes and ports in its spec. It *claims* these plus any that it keeps from an earlier
revision, and no other owner can take what it claims. It *serves* what it claims, except for routes and ports that are
*pending*, because another service of its stack serves them at present.

`orch_manager.releases.routes_and_ports` has the rules that change this state.
"""

from collections.abc import Iterable

from orch_model.enums import protocol_name
from orch_model.ingress.syntax import route_name
from orch_model.network.published_ports import host_port_of
from orch_proto.objects_pb2 import RouteOrPort, Service
from orch_proto.types_pb2 import PortConfig, Route


def port_name(port: PortConfig) -> str:
    """Returns the name of a published port, such as "8080/tcp".

    The name omits the host address, because a service's port has the same target on all addresses.
    """
    return f"{port.published_port}/{protocol_name(port.protocol)}"


def port_kind(port: PortConfig) -> tuple[int, int, int, str]:
    """Returns a key that identifies a dynamically numbered published port across updates of its service.

    The key is (target port, protocol, publish mode, host address).
    """
    return port.target_port, port.protocol, port.mode, port.host_ip


def routes_among(routes_and_ports: Iterable[RouteOrPort]) -> list[Route]:
    """Returns the routes in a mixed list of routes and published ports."""
    return [each.route for each in routes_and_ports if each.HasField("route")]


def ports_among(routes_and_ports: Iterable[RouteOrPort]) -> list[PortConfig]:
    """Returns the published ports in a mixed list of routes and published ports."""
    return [each.port for each in routes_and_ports if each.HasField("port")]


def claimed_routes(service: Service) -> list[Route]:
    """Returns the routes in a service's spec, plus those that it still keeps from an earlier revision."""
    declared = service.spec.endpoint.routes
    if not service.routes_and_ports:
        return list(declared)
    names = set(map(route_name, declared))
    return [*declared, *(route for route in routes_among(service.routes_and_ports) if route_name(route) not in names)]


def claims_route_to_tasks(service: Service) -> bool:
    """Returns whether a service has a route, declared or kept from an earlier revision, that is not a redirect."""
    return any(not route.redirect for route in claimed_routes(service))


def served_routes(service: Service) -> list[Route]:
    """Returns the routes whose requests currently go to a service.

    Routes that another service of the stack serves at present are left out. A service that is being deleted serves
    none.
    """
    if service.pending_delete:
        return []
    elsewhere = set(map(route_name, routes_among(each for each in service.routes_and_ports if each.is_pending)))
    return [route for route in claimed_routes(service) if route_name(route) not in elsewhere]


def claimed_ports(service: Service) -> list[PortConfig]:
    """Returns all published ports that a service claims: allocated, kept from an earlier revision, or in its spec.

    A port may occur more than once.
    """
    return [*service.endpoint.ports, *ports_among(service.routes_and_ports), *service.spec.endpoint.ports]


def pending_ports(service: Service) -> list[PortConfig]:
    """Returns the published ports that a service claims, but that another service of its stack serves at present."""
    return ports_among(each for each in service.routes_and_ports if each.is_pending)


def served_ports(service: Service) -> list[PortConfig]:
    """Returns the published ports whose connections currently go to a service."""
    listed = set(map(host_port_of, ports_among(service.routes_and_ports)))
    others = [port for port in service.endpoint.ports if host_port_of(port) not in listed]
    return others + ports_among(each for each in service.routes_and_ports if not each.is_pending)


def numbered_ports(service: Service, declared: Iterable[PortConfig]) -> list[PortConfig]:
    """Returns the published ports that a revision of a service declares, with dynamic port numbers filled in.

    A dynamic port gets the number that the service still has for it, and is left out if there is none.
    """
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

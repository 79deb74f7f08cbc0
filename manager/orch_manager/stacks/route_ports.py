"""Chooses the container port for routes and HTTP health checks that do not specify one.

It is the service's only published port, or else the only port that the image exposes.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.stacks.images import Pin, ResolvedImages, read_config_on_nodes, resolve_in_registry
from orch_model.ingress.parsing import tcp_ports, tcp_targets
from orch_model.ingress.rules import unknown_port
from orch_model.ingress.syntax import route_name
from orch_model.services.port_checks import unknown_check_port
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import Route
from orch_rpc.errors import InvalidArgument


def _without_port(spec: ServiceSpec) -> list[Route]:
    return [route for route in spec.endpoint.routes if not route.port and not route.redirect]


def _check_needs_port(spec: ServiceSpec) -> bool:
    health = spec.task.container.healthcheck
    return health.HasField("http") and not health.http.port


async def read_exposed_ports(
    calls: NodeCallClient,
    specs: Iterable[ServiceSpec],
    facts: ResolvedImages,
    what: str,
    credentials_for: Callable[[str], RegistryLogin | None] | None,
) -> None:
    """Looks up the exposed TCP ports of images, and stores them in the pins in `facts`.

    It does so only for services that publish no TCP port and have a route or HTTP health check without a port. The
    nodes are asked first and then the registry, unless `credentials_for` is None.
    """
    unpublished = (spec for spec in specs if not tcp_targets(spec.endpoint.ports))
    needy = (spec for spec in unpublished if _without_port(spec) or _check_needs_port(spec))
    for image in sorted({spec.task.container.image for spec in needy}):
        pin = facts.pins[image]
        digest = pin.digest
        if "sha256:" not in digest:
            continue  # This is a placeholder that a plan uses for an unresolved image.
        exposed = await read_config_on_nodes(calls, digest, "ExposedPorts")
        if exposed is None and "@" in digest:
            if credentials_for is None:
                continue
            login = credentials_for(image)
            exposed = [*(await resolve_in_registry(calls, digest, what, login, with_config=True)).exposed_ports]
        facts.pins[image] = replace(pin, ports=frozenset(tcp_ports(exposed or [])))


def set_route_ports(spec: ServiceSpec, current: Service | None, pins: Mapping[str, Pin], what: str) -> None:
    """Fills in the port of each route and HTTP health check in `spec` that does not specify one.

    The port is the service's only published port, or else the image's only exposed port. A health check prefers the
    port of the routes. While the image is unknown, as before a build, the ports of the `current` service are kept.

    Raises:
        InvalidArgument: there is not exactly one port to choose.
    """
    image = spec.task.container.image
    published = tcp_targets(spec.endpoint.ports)
    candidates = published or pins.get(image, Pin("")).ports
    present = {route_name(route): route.port for route in (current or Service()).spec.endpoint.routes}
    for route in _without_port(spec):
        if candidates is None:
            route.port = present.get(route_name(route), 0)
        elif len(candidates) == 1:
            (route.port,) = candidates
        else:
            problem = unknown_port(route, candidates, "`ports`" if published else f"the image {image}")
            raise InvalidArgument(what, f"service {spec.annotations.name}: {problem}", route=route_name(route))
    if _check_needs_port(spec):
        check = spec.task.container.healthcheck.http
        routed = {route.port for route in spec.endpoint.routes if route.port}
        candidates = routed or candidates
        if candidates is None:
            check.port = (current or Service()).spec.task.container.healthcheck.http.port
        elif len(candidates) == 1:
            (check.port,) = candidates
        else:
            raise InvalidArgument(what, f"service {spec.annotations.name}: {unknown_check_port(check, candidates)}")

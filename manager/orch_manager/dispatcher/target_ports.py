"""Finds the port and protocol on which the tasks of each revision serve a service's routes and published ports.

During a release, tasks of several revisions run side by side, and each revision may listen on different ports. A route
or published port leads to the revisions that declare it. While none of those revisions is serving, it leads to the
other revisions that are known to listen on its target port.
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from orch_manager.state import task_states
from orch_manager.store.tables import StoreReader
from orch_model.ingress.routes_and_ports import numbered_ports, port_name, ports_among, routes_among
from orch_model.ingress.syntax import route_name
from orch_model.services.modes import is_job, is_standalone
from orch_proto.dispatcher_pb2 import ServiceEndpoints
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import PORT_PROTOCOL_TCP, PUBLISH_MODE_HOST, EndpointSpec, PortConfig, Route, RouteProtocol


class _Target(NamedTuple):
    """The transport protocol and the container port on which a task listens."""

    protocol: int
    port: int


#: The target of each route and published port, by its `route_name` or `port_name`.
type _Targets = dict[str, _Target]


def add_targets(
    reader: StoreReader, service: Service, header: ServiceEndpoints, spec_versions: set[int], serving: Collection[int]
) -> None:
    """Records in `header.targets` how each revision's target ports and protocols differ from the service's own.

    `spec_versions` are the revisions that have tasks, and `serving` are the revisions with tasks that get traffic.
    """
    is_uniform = spec_versions <= {service.spec_version} and not service.routes_and_ports
    if is_uniform or is_job(service) or is_standalone(service):
        return
    usual = _targets(header.routes, header.ports)
    if not usual:
        return
    specs = {
        spec_version: _endpoint_spec(reader, service, spec_version)
        for spec_version in spec_versions | {service.spec_version}
    }
    own = {
        spec_version: _targets(spec.routes, numbered_ports(service, spec.ports)) for spec_version, spec in specs.items()
    }
    exclusive = {name for spec_version in serving for name in own[spec_version]}
    exclusive.update(port_name(port) for port in header.ports if port.mode == PUBLISH_MODE_HOST)
    moving = [each for each in service.routes_and_ports if each.is_moving]
    # While a route or port moves to a new service, the old service may have no task left that declares it. Nothing else
    # could answer, so its remaining tasks are used.
    last_resort = _targets(routes_among(moving), ports_among(moving))
    for spec_version, spec in specs.items():
        guessed = last_resort | _infer_targets(usual, own[spec_version])
        found = {name: target for name, target in guessed.items() if name not in exclusive} | own[spec_version]
        # Nodes get only the differences. Port 0 keeps a route or port away from this revision.
        differing = (name for name in usual if found.get(name) != usual[name])
        ports = {name: found[name].port if name in found else 0 for name in differing}
        protocols = _other_protocols(header.routes, spec, found)
        if ports or protocols or spec.proxy_protocol != header.proxy_protocol:
            header.targets[spec_version].ports.update(ports)
            header.targets[spec_version].protocols.update(protocols)
            header.targets[spec_version].proxy_protocol = spec.proxy_protocol


def _targets(routes: Iterable[Route], ports: Iterable[PortConfig]) -> _Targets:
    targets = {route_name(route): _Target(PORT_PROTOCOL_TCP, route.port) for route in routes if route.port}
    return targets | {port_name(port): _Target(port.protocol or PORT_PROTOCOL_TCP, port.target_port) for port in ports}


def _infer_targets(usual: _Targets, own: _Targets) -> _Targets:
    """Infers the container ports on which a revision can serve routes and published ports that it does not declare.

    `usual` has the service's current targets, and `own` has the targets that the revision declares. A route or port
    gets the revision's target of another route or port that has the same usual target. Failing that, it keeps its usual
    target if the revision listens there, and is otherwise left out.
    """
    known = {target: target for target in own.values()} | {usual[name]: own[name] for name in own if name in usual}
    return {name: known[target] for name, target in usual.items() if target in known}


def _other_protocols(
    routes: Iterable[Route], spec: EndpointSpec, found: _Targets
) -> dict[str, RouteProtocol.ValueType]:
    """Returns the application protocols in which a revision differs from the service's `routes`, by route name.

    `spec` is the revision's endpoint spec. For a route that the revision does not declare, the protocol is taken from
    the revision's other routes to the same port.
    """
    by_name = {route_name(route): route.protocol for route in spec.routes if route.port}
    by_port: dict[int, set[RouteProtocol.ValueType]] = {}
    for route in spec.routes:
        by_port.setdefault(route.port, set()).add(route.protocol)
    protocols = {}
    for route in routes:
        name = route_name(route)
        if name in found:
            spoken = {by_name[name]} if name in by_name else by_port.get(found[name].port)
            if spoken and route.protocol not in spoken:
                protocols[name] = min(spoken)
    return protocols


def _endpoint_spec(reader: StoreReader, service: Service, spec_version: int) -> EndpointSpec:
    """Returns the routes and ports that the revision `spec_version` of a service declares.

    The service's current and previous specs are preferred to the copy in a task, because a task does not get changes
    that are made in place.
    """
    for revision in (service, service.previous):
        if revision.spec_version == spec_version:
            return revision.spec.endpoint
    tasks = (task for task in reader.find(Task, service_id=service.id) if task.spec_version == spec_version)
    task = task_states.newest([task for task in tasks if task.networks])
    if task is None:
        return service.spec.endpoint
    for spec in (service.spec, service.previous.spec):
        if task.spec.container == spec.task.container and task.endpoint.spec.ports == spec.endpoint.ports:
            return spec.endpoint  # a restart has given the revision another `spec_version`
    own = task.endpoint
    return EndpointSpec(routes=own.spec.routes, ports=own.ports, proxy_protocol=own.spec.proxy_protocol)

"""Checks that the ingress nodes can serve routes: they have HAProxy, and nothing else uses ports 80 and 443."""

from collections.abc import Collection, Iterable, Sequence

from orch_manager.admission.ports import (
    is_route_port,
    new_ports,
)
from orch_manager.admission.standalone import is_starting
from orch_manager.state import task_states
from orch_manager.state.objects import copy_spec
from orch_manager.state.routes import ingress_nodes
from orch_manager.store.tables import StoreReader
from orch_model.ingress.routes_and_ports import ports_among, routes_among
from orch_model.ingress.syntax import route_name
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import mention
from orch_model.services.task_counts import down_nodes
from orch_proto.objects_pb2 import Node, Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import PUBLISH_MODE_HOST, PortConfig
from orch_rpc.authorization import current_call
from orch_rpc.errors import FailedPrecondition


def _with_kept_routes_and_ports(service: Service) -> ServiceSpec:
    if not service.routes_and_ports:
        return service.spec
    spec = copy_spec(service.spec)
    spec.endpoint.routes.extend(routes_among(service.routes_and_ports))
    spec.endpoint.ports.extend(ports_among(service.routes_and_ports))
    return spec


def check_route_nodes(
    reader: StoreReader, writes: Sequence[tuple[ServiceSpec, Service | None]], pruned: Collection[str], what: str
) -> list[str]:
    """Checks that routes can still be served after a request that adds a route or publishes port 80 or 443.

    Returns:
        Warnings about individual ingress nodes that cannot serve routes.

    Raises:
        FailedPrecondition: the proxy and a service would need the same port, or no node can serve routes.
    """
    had = {route_name(route) for _, item in writes if item for route in item.spec.endpoint.routes}
    names = (route_name(route) for spec, _ in writes for route in spec.endpoint.routes)
    new_route = next((name for name in names if name not in had), "")
    taken = (spec.endpoint.ports if is_starting(spec, old) else new_ports(spec, old) for spec, old in writes)
    if not new_route and not any(is_route_port(port) for ports in taken for port in ports):
        return []
    specs = {spec.annotations.name: spec for spec, _ in writes}
    stored = {item.spec.annotations.name: item for item in reader.all(Service) if not item.pending_delete}
    after = [
        *specs.values(),
        *(
            _with_kept_routes_and_ports(item)
            for name, item in stored.items()
            if name not in specs and name not in pruned
        ),
    ]
    if not any(spec.endpoint.routes for spec in after):
        return []
    nodes = ingress_nodes(reader)
    # A new route can conflict with the ports of any service. Otherwise only the request's own ports can cause a new
    # conflict.
    suspects = after if new_route else specs.values()
    for spec in suspects:
        name = spec.annotations.name
        for port in (port.published_port for port in spec.endpoint.ports if _blocks_proxy(spec, port, nodes)):
            if not new_route:
                reason = f"{mention(spec)}: port {port}/tcp serves the cluster's routes"
                raise FailedPrecondition(what, reason, "publish another port, or use a service with a route")
            is_named = name in specs or current_call().caller.may_see(stored[name].team)
            reason = f"routes need port {port}/tcp, which {mention(spec) if is_named else 'another stack'} publishes"
            raise FailedPrecondition(
                what, reason, "remove that port or its owner, in this deploy (--prune) or before it", route=new_route
            )
    return _node_warnings(nodes, new_route, what) if new_route else []


def _blocks_proxy(spec: ServiceSpec, port: PortConfig, nodes: Iterable[Node]) -> bool:
    if not is_route_port(port) or spec.standalone_state == task_states.SHUTDOWN:
        return False
    constraints = constraints_of(spec.task)
    return port.mode != PUBLISH_MODE_HOST or not all(first_violated(constraints, node) for node in nodes)


def _node_warnings(nodes: Sequence[Node], route: str, what: str) -> list[str]:
    if not nodes:
        advice = "label a node, or change it: orch cluster update --ingress-constraint"
        raise FailedPrecondition(
            what, "no node can serve routes, because none meets the ingress constraint", advice, route=route
        )
    down = down_nodes(nodes)
    asked = [node.description for node in nodes if node.id not in down]
    problems = [f"{node.hostname} cannot serve routes: {node.route_problem}" for node in asked if node.route_problem]
    if problems and len(problems) == len(asked):
        raise FailedPrecondition(
            what, problems[0] + ("; nor can any other node" if len(problems) > 1 else ""), route=route
        )
    if len(problems) > 3:
        return [*problems[:3], f"{len(problems) - 3} more nodes cannot serve routes: see orch status"]
    return problems

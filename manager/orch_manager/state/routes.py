"""Who routes which host. A host belongs to one owner, with all its paths and with the wildcard above it."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

from orch_manager.store.tables import StoreReader, cluster_of
from orch_model.ingress.nodes import is_ingress_node
from orch_model.ingress.routes_and_ports import claims_route_to_tasks, routes_among
from orch_model.ingress.syntax import is_wildcard, route_name, wildcard_of
from orch_model.services.modes import routes_to_tasks
from orch_proto.objects_pb2 import Node, Service, Stack
from orch_proto.specs_pb2 import IngressConfig, ServiceSpec
from orch_proto.types_pb2 import Route


class Owner(NamedTuple):
    """A stack, or a service outside any stack."""

    kind: str
    name: str
    team: str


class Claim(NamedTuple):
    """A route with its service."""

    owner: Owner
    service: str
    route: Route
    #: The service only keeps it until a release has ended. Another service of the same owner may take it over.
    is_leaving: bool = False


def ingress_config(reader: StoreReader) -> IngressConfig:
    """Returns the cluster's settings for routes."""
    return cluster_of(reader).spec.ingress


def ingress_nodes(reader: StoreReader) -> list[Node]:
    """Returns the ingress nodes, including those that are down."""
    config = ingress_config(reader)
    return [node for node in reader.all(Node) if is_ingress_node(node, config)]


def is_ingress(reader: StoreReader, node_id: str) -> bool:
    """Returns whether a node is an ingress node."""
    node = reader.get(Node, node_id)
    return node is not None and is_ingress_node(node, ingress_config(reader))


def route_owner(reader: StoreReader, service: Service) -> Owner:
    """Returns the owner of a stored service's routes."""
    stack = reader.get(Stack, service.stack_id)
    if stack is None:
        return Owner("service", service.spec.annotations.name, service.team)
    return Owner("stack", stack.annotations.name, service.team)


class Claims:
    """The routes of all services, except those that are being removed or have one of the `skipped` names."""

    def __init__(self, reader: StoreReader, skipped: Collection[str] = ()) -> None:
        #: By host and path.
        self.hosts: dict[str, dict[str, Claim]] = {}
        #: One claim of each owner among the hosts that a wildcard stands for.
        self._below: dict[str, dict[Owner, Claim]] = {}
        #: One claim of each host that names a certificate.
        self.certificates: dict[str, Claim] = {}
        #: One claim of each host that has routes which are leaving. Those are not in `hosts`.
        self._leaving: dict[str, Claim] = {}
        for service in reader.all(Service):
            name = service.spec.annotations.name
            if service.pending_delete or name in skipped:
                continue
            for route in service.spec.endpoint.routes:
                self.add(Claim(route_owner(reader, service), name, route, is_leaving=service.is_pending_removal))
            for route in routes_among(service.routes_and_ports):
                self.add(Claim(route_owner(reader, service), name, route, is_leaving=True))

    def __iter__(self) -> Iterator[Claim]:
        return (claim for paths in self.hosts.values() for claim in paths.values())

    def add(self, claim: Claim) -> None:
        """Records a claim."""
        host = claim.route.host
        self._below.setdefault(wildcard_of(host), {})[claim.owner] = claim
        if claim.is_leaving:
            self._leaving[host] = claim
            return
        self.hosts.setdefault(host, {})[claim.route.path] = claim
        if claim.route.certificate_id:
            self.certificates[host] = claim

    def claim_on(self, host: str) -> Claim | None:
        """Returns one of the claims to exactly this host."""
        return next(iter(self.hosts.get(host, {}).values()), self._leaving.get(host))

    def rival(self, claim: Claim) -> Claim | None:
        """Returns what rules out a claim: another owner's claim to an overlapping host, or the same route."""
        host = claim.route.host
        overlapping: Collection[Claim | None]
        if is_wildcard(host):
            overlapping = self._below.get(host, {}).values()
        else:
            overlapping = (self.claim_on(host), self.claim_on(wildcard_of(host)))
        for other in overlapping:
            if other is not None and other.owner != claim.owner:
                return other
        return self.hosts.get(host, {}).get(claim.route.path)

    def match(self, host: str, path: str) -> Route | None:
        """Returns the route that serves a request."""
        for name in (host, wildcard_of(host)):
            paths = self.hosts.get(name, {})
            prefix = path
            while prefix and prefix not in paths:
                prefix = prefix.rpartition("/")[0]
            if prefix in paths:
                return paths[prefix].route
        return None


def fit_restored_routes(reader: StoreReader, service: Service, restored: ServiceSpec) -> list[str]:
    """Edits the spec of an automatic rollback, which nobody could refuse, so that its routes conflict with no others.

    It loses the routes that others have taken since, and its hosts keep their present certificates.
    Returns the names of the lost routes.
    """
    routes, name = restored.endpoint.routes, restored.annotations.name
    if not routes or routes == service.spec.endpoint.routes:
        return []
    others = Claims(reader, {name})
    owner = route_owner(reader, service)
    present = (*service.spec.endpoint.routes, *(claim.route for claim in others.certificates.values()))
    certified = {route.host: route for route in present if route.certificate_id}
    lost: list[str] = []
    for index, route in reversed([*enumerate(routes)]):
        if others.rival(Claim(owner, name, route)):
            lost.insert(0, route_name(route))
            del routes[index]
        elif route.certificate_id and (now := certified.get(route.host)):
            route.certificate, route.certificate_id = now.certificate, now.certificate_id
    drop_what_needs_routes(restored)
    return lost


def note_last_route(edited: Service, service: Service, now_ms: int) -> None:
    """Lets the requests in flight finish if the change from `service` takes its last route, or prunes it."""
    if claims_route_to_tasks(service) and (edited.pending_delete or not routes_to_tasks(edited.spec)):
        edited.unrouted_at_unix_ms = now_ms


def drop_what_needs_routes(spec: ServiceSpec) -> None:
    """Removes the settings that need a route from an earlier spec that has none. Nothing could wake its tasks."""
    if not routes_to_tasks(spec):
        spec.idle_after_ms = 0
        if spec.autoscale.requests_per_second:
            spec.ClearField("autoscale")
        if spec.canary.HasField("traffic"):
            spec.canary.ClearField("traffic")

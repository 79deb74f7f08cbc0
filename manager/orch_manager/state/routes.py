"""Indexes which stack or service routes which host, and detects conflicts between routes.

A host belongs to one owner, together with all its paths and with the wildcard that matches it.
"""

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
    """The owner of a routed host: a stack, or a service outside any stack. `kind` is "stack" or "service"."""

    kind: str
    name: str
    team: str


class Claim(NamedTuple):
    """A route together with the name of the service that has it, and that service's owner."""

    owner: Owner
    service: str
    route: Route
    #: Whether the service only keeps the route until a release has ended. Another service of the same owner may take it
    #: over.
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
    """Returns the owner of a stored service's routes: its stack, or the service itself if it has no stack."""
    stack = reader.get(Stack, service.stack_id)
    if stack is None:
        return Owner("service", service.spec.annotations.name, service.team)
    return Owner("stack", stack.annotations.name, service.team)


class Claims:
    """An index of the cluster's routes by host and path, for finding conflicts and matching requests.

    It leaves out the services that are being deleted, and those whose names are in `skipped`.
    """

    def __init__(self, reader: StoreReader, skipped: Collection[str] = ()) -> None:
        #: The claims by host and then by path.
        self.hosts: dict[str, dict[str, Claim]] = {}
        #: For each wildcard, one claim of each owner that routes a host which the wildcard matches.
        self._below: dict[str, dict[Owner, Claim]] = {}
        #: For each host that has the user's own certificate, one claim whose route names that certificate.
        self.certificates: dict[str, Claim] = {}
        #: For each host with routes that are only kept until a release ends, one such claim. These claims are not in
        #: `hosts`.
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
        """Adds a service's route to the index."""
        host = claim.route.host
        self._below.setdefault(wildcard_of(host), {})[claim.owner] = claim
        if claim.is_leaving:
            self._leaving[host] = claim
            return
        self.hosts.setdefault(host, {})[claim.route.path] = claim
        if claim.route.certificate_id:
            self.certificates[host] = claim

    def claim_on(self, host: str) -> Claim | None:
        """Returns any one claim on exactly this host, without matching wildcards, or None if there is none."""
        return next(iter(self.hosts.get(host, {}).values()), self._leaving.get(host))

    def find_conflict(self, claim: Claim) -> Claim | None:
        """Returns an existing claim that conflicts with a new route, or None.

        A conflict is another owner's route on the same host or an overlapping wildcard, or any route with the same host
        and path.
        """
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
        """Returns the route that would serve an HTTP request, or None.

        The longest matching path prefix wins, and the host's own routes come before those of its wildcard.
        """
        for name in (host, wildcard_of(host)):
            paths = self.hosts.get(name, {})
            prefix = path
            while prefix and prefix not in paths:
                prefix = prefix.rpartition("/")[0]
            if prefix in paths:
                return paths[prefix].route
        return None


def fit_restored_routes(reader: StoreReader, service: Service, restored: ServiceSpec) -> list[str]:
    """Edits the spec that an automatic rollback restores, so that its routes do not conflict with other services.

    An automatic rollback cannot be rejected. The spec therefore loses the routes that others have taken in the
    meantime, and its hosts keep their present certificates.

    Returns:
        The names of the routes that were dropped.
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
        if others.find_conflict(Claim(owner, name, route)):
            lost.insert(0, route_name(route))
            del routes[index]
        elif route.certificate_id and (now := certified.get(route.host)):
            route.certificate, route.certificate_id = now.certificate, now.certificate_id
    drop_what_needs_routes(restored)
    return lost


def note_last_route(edited: Service, service: Service, now_ms: int) -> None:
    """Records the time in an edited service if the edit removes its last route, or deletes the routed service.

    The time lets the requests that are still in flight finish. `service` is the stored service before the edit.
    """
    if claims_route_to_tasks(service) and (edited.pending_delete or not routes_to_tasks(edited.spec)):
        edited.unrouted_at_unix_ms = now_ms


def drop_what_needs_routes(spec: ServiceSpec) -> None:
    """Clears the settings that depend on routes from a restored service spec that has no routes to its tasks.

    These are `idle_after`, autoscaling on requests, and the canary's traffic share. Without a route, nothing could wake
    an idle service.
    """
    if not routes_to_tasks(spec):
        spec.idle_after_ms = 0
        if spec.autoscale.requests_per_second:
            spec.ClearField("autoscale")
        if spec.canary.HasField("traffic"):
            spec.canary.ClearField("traffic")

"""Routes as users see them: each with its service and the certificate of its host."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from orch_model.ingress.syntax import route_name
from orch_proto.objects_pb2 import CertificateStatus, Service
from orch_proto.types_pb2 import Route


@dataclass(frozen=True, slots=True)
class ServiceRoute:
    """One route of a service."""

    #: The route, as in the service's spec.
    route: Route
    #: The service.
    service: Service
    #: The certificate of the route's host. It is empty until there is one, or an error.
    certificate: CertificateStatus

    @property
    def name(self) -> str:
        """The host and the path, such as ``shop.example.com/api``."""
        return route_name(self.route)

    @property
    def url(self) -> str:
        """The address for clients."""
        return f"https://{self.name}"


def service_routes(services: Iterable[Service]) -> list[ServiceRoute]:
    """Returns the routes of services, ordered by host and path. A service that is being removed has none."""
    found = []
    for service in services:
        if (routes := service.spec.endpoint.routes) and not service.pending_delete:
            by_host = {each.host: each for each in service.certificates}
            found += [ServiceRoute(route, service, by_host.get(route.host, CertificateStatus())) for route in routes]
    return sorted(found, key=lambda each: (each.route.host, each.route.path))

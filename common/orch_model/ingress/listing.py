"""Lists routes for display, each with its service and the certificate of its host."""

import copy
import hashlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from orch_model.ingress.access_rules import assigned_routes
from orch_model.ingress.options import ROUTE_OPTIONS, web_rule_words
from orch_model.ingress.routes_and_ports import claimed_routes
from orch_model.ingress.syntax import route_name, wildcard_of
from orch_proto.dispatcher_pb2 import AssignedAccessRules
from orch_proto.objects_pb2 import CERTIFICATE_SOURCE_LOCAL, CertificateStatus, FailingRoute, Service
from orch_proto.types_pb2 import AccessRules, Route


@dataclass(frozen=True, slots=True)
class ServiceRoute:
    """One route of a service, with its certificate's status and properties for display."""

    #: The route, as in the service's spec.
    route: Route
    #: The service.
    service: Service
    #: The status of the certificate of the route's host. It is empty until a certificate is issued or an attempt fails.
    certificate: CertificateStatus

    @property
    def name(self) -> str:
        """The host and the path, such as ``shop.example.com/api``."""
        return route_name(self.route)

    @property
    def url(self) -> str:
        """The route's HTTPS URL."""
        return f"https://{self.name}"

    @property
    def target(self) -> str:
        """Where requests go: ``port 8080``, or ``redirect to shop.example.com``."""
        return f"redirect to {self.route.redirect}" if self.route.redirect else f"port {self.route.port}"

    @property
    def is_served_by_wildcard(self) -> bool:
        """Whether this route is a copy of a wildcard route, made for a host that has access rules but no route.

        Such a route shares the wildcard's certificate.
        """
        return self.route.host in self.service.wildcard_served_hosts

    @property
    def access_rules(self) -> AccessRules | None:
        """The access rules in force on the route's host. Another route or service may have declared them."""
        protected = self.service.protected_hosts.get(self.route.host)
        return None if protected is None else protected.access_rules

    @property
    def options(self) -> dict[str, list[str]]:
        """The route's options that are set, with their values as text, by key.

        They include the access rules in force on the host, and leave out what `name` and `target` already show.
        """
        route = copy.deepcopy(self.route)
        for field in ("path", "port", "redirect", "access_rules"):
            route.ClearField(field)
        route.MergeFrom(Route(access_rules=self.access_rules))
        return {name: option.texts(route) for name, option in ROUTE_OPTIONS.items() if option.texts(route)}

    @property
    def summary(self) -> str:
        """The target and the keys of the options, such as ``port 8080 (basic_auth, sticky)``."""
        options = self.options
        labels = {"protocol": "".join(options.get("protocol", ()))}
        words = [labels.get(key, key) for key in options if key != "certificate"]
        return f"{self.target} ({', '.join(words)})" if words else self.target

    @property
    def failure(self) -> FailingRoute | None:
        """The leader's record that requests to this route are failing, or None if they are not."""
        key = (self.route.host, self.route.path)
        return next((each for each in self.service.failing_routes if (each.host, each.path) == key), None)

    @property
    def has_certificate(self) -> bool:
        """Whether the host has its intended certificate, rather than none or a provisional fallback.

        The certificate may have expired.
        """
        return bool(self.certificate.not_after_unix_ms) and not self.certificate.is_provisional

    @property
    def issuer(self) -> str:
        """Who signed the certificate, for display."""
        issuer = "local CA" if self.certificate.source == CERTIFICATE_SOURCE_LOCAL else self.certificate.issuer
        return f"{issuer} (provisional)" if self.certificate.is_provisional else issuer or "none yet"


def certificate_ids(service: Service) -> dict[str, str]:
    """Returns, for each host of a service, the ID of the secret with the user's own certificate.

    The value is an empty string for a host whose routes name no certificate.
    """
    routes = sorted(claimed_routes(service), key=lambda route: route.certificate_id)  # a route with a certificate wins
    return {route.host: route.certificate_id for route in routes}


def service_routes(services: Iterable[Service]) -> list[ServiceRoute]:
    """Returns the routes of services, ordered by host and path. A service that is being removed has none."""
    found = []
    for service in services:
        if routes := assigned_routes(service):
            named = certificate_ids(service)
            by_host = {each.host: each for each in service.certificates if each.certificate_id == named.get(each.host)}
            by_host |= {
                host: by_host.get(wildcard_of(host), CertificateStatus()) for host in service.wildcard_served_hosts
            }
            found += [ServiceRoute(route, service, by_host.get(route.host, CertificateStatus())) for route in routes]
    return sorted(found, key=lambda each: (each.route.host, each.route.path))


def routes_digest(
    routes: Iterable[Route],
    expiry_unix_ms: Callable[[str], int],
    rules_by_host: Iterable[Mapping[str, AssignedAccessRules]],
) -> str:
    """Returns a hash of routes, their certificates and their access rules, independent of their order.

    A client uses the hash to ask a node whether it already serves the routes that the client has read.

    Args:
        routes: the routes of the services in question.
        expiry_unix_ms: returns when a host's certificate expires, which identifies the certificate, or 0 if it has
            none.
        rules_by_host: the access rules of each service, by host.
    """
    lines = [
        f"{route_name(each)} {each.port} {each.strip_path} {each.redirect} {expiry_unix_ms(each.host) // 1000} "
        f"{each.sticky} {each.protocol} {each.HasField('hsts_s')} {each.hsts_s}" + ",".join(web_rule_words(each))
        for each in routes
    ]
    for of_service in rules_by_host:
        # The salt represents the passwords. If their digests were included, a caller could test guesses.
        lines += (
            f"{host} {rules.password_salt} {rules.forward_auth} "
            f"{rules.forward_auth_owner} {rules.forward_auth_route_path} "
            + " ".join([*rules.allow_ips, *rules.public_paths])
            for host, rules in of_service.items()
        )
    return hashlib.sha256("\n".join(sorted(lines)).encode()).hexdigest()

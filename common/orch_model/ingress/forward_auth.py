"""Resolves a host's forward-auth address to a route, and explains when the proxy will refuse to use it.

The proxy enforces the same rules in access_checks.lua.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from orch_model.ingress.access_rules import assigned_routes, forward_auth_host, owner_key
from orch_model.ingress.syntax import wildcard_of
from orch_model.services.releases import is_leaving
from orch_proto.objects_pb2 import HostAccessRules, Service
from orch_proto.types_pb2 import AccessRules, Route


class ForwardAuthTarget(NamedTuple):
    """The service and the route that a forward-auth address resolves to."""

    service: Service
    route: Route
    #: Whether the service also has a route, without a path, for the wildcard that covers the address's host.
    has_wildcard: bool


def _forward_auth_path(rules: AccessRules) -> str:
    return rules.forward_auth.removeprefix(forward_auth_host(rules)).partition("?")[0].removesuffix("/")


def _covers(prefix: str, path: str) -> bool:
    return f"{path}/".startswith(f"{prefix}/")


def _is_localhost(host: str) -> bool:
    return f".{host}".endswith(".localhost")


class ForwardAuthTargets:
    """Resolves forward-auth addresses to the routes that serve them.

    The routes of each service are cached, so an instance is valid only while no service changes.

    Args:
        claimants: returns the services that may have routes for a host.
    """

    def __init__(self, claimants: Callable[[str], Iterable[Service]]) -> None:
        self._claimants = claimants
        #: The cached routes, by service ID, host and path.
        self._routes: dict[str, dict[str, dict[str, Route]]] = {}
        #: The cached service of each route, by host and path.
        self._services: dict[str, dict[str, Service]] = {}

    def find(self, rules: AccessRules) -> ForwardAuthTarget | None:
        """Returns the service and route that the rules' forward-auth address resolves to, whoever owns them.

        The result is None if the rules have no forward auth, no route matches, or the matching route is a redirect.
        """
        if not rules.forward_auth:
            return None
        host, path = forward_auth_host(rules), _forward_auth_path(rules)
        if not self._services_of(host):
            host = wildcard_of(host)
        services = self._services_of(host)
        while path and path not in services:
            path = path.rpartition("/")[0]
        if path not in services:
            return None
        routes = self._routes_of(services[path])
        if routes[host][path].redirect:
            return None
        return ForwardAuthTarget(
            services[path], routes[host][path], has_wildcard="" in routes.get(wildcard_of(host), ())
        )

    def owner(self, rules: AccessRules) -> str:
        """Returns the `owner_key` of the service that a host's forward-auth address leads to, or an empty string."""
        target = self.find(rules)
        return owner_key(target.service) if target else ""

    def _services_of(self, host: str) -> dict[str, Service]:
        if host not in self._services:
            services = self._services[host] = {}
            for service in self._claimants(host):
                for path in self._routes_of(service).get(host, ()):
                    services.setdefault(path, service)
        return self._services[host]

    def _routes_of(self, service: Service) -> dict[str, dict[str, Route]]:
        if service.id not in self._routes:
            routes = self._routes[service.id] = {}
            # A pending route counts too. Otherwise, its address would be bound to the service that still answers it
            # through a shorter path, which might let everybody in.
            declared = () if is_leaving(service) else service.spec.endpoint.routes
            for route in (*assigned_routes(service), *declared):
                routes.setdefault(route.host, {}).setdefault(route.path, route)
        return self._routes[service.id]


def forward_auth_refusal(host: str, protected: Service, target: ForwardAuthTarget) -> tuple[str, str] | None:
    """Returns (cause, advice) if the proxy will refuse to call a host's forward-auth service, or else None.

    The host then admits nobody. The caller has already checked that `target`, the route that the forward-auth address
    resolves to, has the expected owner. `protected` is the service with the access rules for `host`.
    """
    stored = protected.protected_hosts[host]
    name, path = forward_auth_host(stored.access_rules), _forward_auth_path(stored.access_rules)
    subject = f"its forward-auth address {stored.access_rules.forward_auth}"
    closed = target.service.protected_hosts.get(target.route.host, HostAccessRules())
    is_catch_all = closed.access_rules.forward_auth or target.has_wildcard
    if len(target.route.path) < len(stored.forward_auth_route_path) or (is_catch_all and not target.route.path):
        needed = stored.forward_auth_route_path or path
        advice = (
            f"give the forward-auth service the route {name}{needed}"
            if needed
            else "add the path of the forward-auth service"
        )
        return f"{subject} has no route of its own", f"correct forward_auth, or {advice}"
    if owner_key(target.service) == owner_key(protected):
        return None
    if _is_localhost(name) and not _is_localhost(host):
        return (
            f"{subject} serves only hosts in .localhost",
            "route the forward-auth service under another name, and use that",
        )
    if closed.HasField("access_rules") and not any(_covers(each, path) for each in closed.access_rules.public_paths):
        advice = f"add {path} to `public_paths` of {target.route.host}" if path else "use a path that is public there"
        return f"{subject} is behind the access rules of another stack", advice
    return None


def blocks_sign_in_pages(host: str, rules: AccessRules, route: Route) -> bool:
    """Returns whether a host's access rules also block the sign-in pages of its own forward-auth service.

    That happens if `route`, the forward-auth service's route, is on the same host and not in `public_paths`.
    """
    is_open = any(_covers(each, route.path) or _covers(route.path, each) for each in rules.public_paths)
    # A route whose path is the forward-auth address itself has no sign-in pages.
    return route.host == host and route.path != _forward_auth_path(rules) and not is_open

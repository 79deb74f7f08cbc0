"""Finds the route that a guard's login leads to, and whether the proxy asks it. guards.lua enforces these rules."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from orch_model.ingress.guards import assigned_routes, login_host, owner_key
from orch_model.ingress.syntax import route_name, wildcard_of
from orch_proto.objects_pb2 import HostGuard, Service
from orch_proto.types_pb2 import Guard, Route


class LoginTarget(NamedTuple):
    """Where a login leads."""

    service: Service
    route: Route


def _login_path(guard: Guard) -> str:
    return guard.login.removeprefix(login_host(guard)).partition("?")[0].removesuffix("/")


def _covers(prefix: str, path: str) -> bool:
    return f"{path}/".startswith(f"{prefix}/")


def _is_localhost(host: str) -> bool:
    return f".{host}".endswith(".localhost")


def login_target(guard: Guard, services: Iterable[Service]) -> LoginTarget | None:
    """Returns the route whose tasks a guard's login leads to, whoever owns it."""
    targets = [LoginTarget(service, route) for service in services for route in assigned_routes(service)]
    host, path = login_host(guard), _login_path(guard)
    if all(each.route.host != host for each in targets):
        host = wildcard_of(host)
    matches = (each for each in targets if each.route.host == host and _covers(each.route.path, path))
    found = max(matches, key=lambda each: len(each.route.path), default=None)
    return None if found is None or found.route.redirect else found


def why_not_asked(host: str, guarded: Service, target: LoginTarget) -> tuple[str, str] | None:
    """Returns the cause and the advice if the proxy does not ask the login of a host, although its owner is right."""
    stored = guarded.guards[host]
    name, path = login_host(stored.guard), _login_path(stored.guard)
    subject = f"its login {stored.guard.login}"
    closed = target.service.guards.get(target.route.host, HostGuard())
    is_catch_all = closed.guard.login or wildcard_of(name) in map(route_name, assigned_routes(target.service))
    if len(target.route.path) < len(stored.login_route_path) or (is_catch_all and not target.route.path):
        needed = stored.login_route_path or path
        advice = f"give the login service the route {name}{needed}" if needed else "add the path of the login service"
        return f"{subject} has no route of its own", f"correct the login, or {advice}"
    if owner_key(target.service) == owner_key(guarded):
        return None
    if _is_localhost(name) and not _is_localhost(host):
        return f"{subject} serves only hosts in .localhost", "route the login service under another name, and use that"
    if closed.HasField("guard") and not any(_covers(each, path) for each in closed.guard.public):
        advice = f"add {path} to `public` of {target.route.host}" if path else "use a path that is public there"
        return f"{subject} is behind the guard of another stack", advice
    return None


def hides_sign_in(host: str, guard: Guard, route: Route) -> bool:
    """Returns whether the guard of a host also covers all pages of its login service, which has this route."""
    is_open = any(_covers(each, route.path) or _covers(route.path, each) for each in guard.public)
    # A route that ends at the login itself has no pages.
    return route.host == host and route.path != _login_path(guard) and not is_open

"""Validates a service's routes, and its settings for canaries, autoscaling and scaling to zero.

The module also decides which hosts a team's domain covers.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from itertools import chain
from typing import NamedTuple

from orch_model.ingress.access_rule_syntax import access_rule_problems
from orch_model.ingress.rate_limits import normal_rate_limit, rate_limit_conflicts
from orch_model.ingress.redirects import normal_redirect, redirect_conflicts
from orch_model.ingress.response_headers import header_conflicts, normal_header
from orch_model.ingress.syntax import is_valid_host, is_valid_path, is_wildcard, route_name
from orch_model.network.features import HOST, NONE
from orch_model.services.autoscale import autoscale_problem
from orch_model.services.canary import exclusive_volume
from orch_model.services.modes import JOB_MODES, routes_to_tasks
from orch_model.services.port_checks import port_check_problem
from orch_proto import defaults
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import Route


class BadEntry(NamedTuple):
    """An entry of a route's `redirects`, `headers` or `rate_limit` that is refused."""

    option: str
    #: The path of a redirect, the name of a header, or the text of a rate limit.
    entry: str
    #: What is wrong, and what to do about it.
    problem: str


def invalid_route_reason(route: Route) -> str:
    """Returns what is wrong with a route and what to do about it, or an empty string."""
    of_entries = (
        f"{route_name(route)} cannot have {bad.entry!r} in {bad.option}: {bad.problem}" for bad in bad_entries(route)
    )
    return next(chain(_route_problems(route), _access_rule_problems(route), of_entries), "")


def bad_entries(route: Route) -> list[BadEntry]:
    """Returns the entries of a route's `redirects`, `headers` and `rate_limit` that are refused.

    Conflicts between the entries, or with the route's path, are looked for only if each entry is valid on its own.
    """
    if malformed := list(_malformed_entries(route)):
        return malformed
    conflicts = {
        "redirects": redirect_conflicts(route.host, route.path, route.redirects),
        "headers": header_conflicts(route.headers),
        "rate_limit": rate_limit_conflicts(route.path, route.rate_limit),
    }
    return [BadEntry(option, *each) for option, problems in conflicts.items() for each in problems.items()]


def _malformed_entries(route: Route) -> Iterator[BadEntry]:
    for option, normalise in (("redirects", normal_redirect), ("headers", normal_header)):
        for name, value in sorted(getattr(route, option).items()):
            try:
                if (normal := normalise(name, value)) != (name, value):
                    yield BadEntry(option, name, f"write {': '.join(normal)}")
            except ValueError as error:
                yield BadEntry(option, name, str(error))
    for text in route.rate_limit:
        try:
            if normal_rate_limit(text) != text:
                yield BadEntry("rate_limit", text, f"write {normal_rate_limit(text)}")
        except ValueError as error:
            yield BadEntry("rate_limit", text, str(error))


def _route_problems(route: Route) -> Iterator[str]:
    name = route_name(route)
    if not is_valid_host(route.host) or not is_valid_path(route.path):
        yield f"{name!r} is not a valid route: write a lower-case host, and a path such as /api"
    if route.redirect and not _is_one_host(route.redirect):
        yield f"{name} cannot redirect to {route.redirect!r}: write one host, such as shop.example.com"
    if is_wildcard(route.host) and route.host.count(".") == 1:
        yield f"{name} covers a whole top-level domain: write *.example.com"
    if route.redirect == route.host:
        yield f"{name} redirects to itself: redirect to another host"
    if route.redirect and (route.port or route.strip_path):
        yield f"{name} redirects, so it takes no port and no strip_path: remove them"
    if route.redirect and (route.sticky or route.protocol):
        yield f"{name} redirects, so sticky and protocol do not apply: remove them"
    if route.redirect and (route.headers or route.compress):
        yield f"{name} redirects, so headers and compress do not apply: remove them"
    if route.strip_path and not route.path:
        yield f"{name} has strip_path but no path: add one, or remove strip_path"


def _access_rule_problems(route: Route) -> Iterator[str]:
    if not route.HasField("access_rules"):
        return
    name = route_name(route)
    if route.path:
        advice = f"protect {route.host} and list its open paths in public_paths, or give {route.path} a host of its own"
        yield f"{name} cannot have access rules, because a path can be spelled in too many ways: {advice}"
    for problem in access_rule_problems(route.access_rules):
        yield f"{name} {problem}"


def _is_one_host(host: str) -> bool:
    return is_valid_host(host) and not is_wildcard(host)


def unknown_port(route: Route, candidates: Collection[int], source: str) -> str:
    """Returns the error message for a route that needs an explicit port, because none could be inferred.

    `candidates` are the ports found in `source`, such as the service or its image. There are none or several.
    """
    ports = sorted(candidates)
    listed = ", ".join(map(str, ports[:10])) + (" and more" if len(ports) > 10 else "")
    found = f"{source} has the ports {listed}" if ports else f"{source} declares none"
    name = route_name(route)
    port = ports[0] if ports else "PORT"
    advice = f"write {{host: {name}, port: {port}}} (in a flag or label: {name},port={port})"
    return f"the route {name} needs a port, because {found}: {advice}"


def mismatches(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yields (key below ``x-orch``, error message) for each setting that conflicts with the rest of a service.

    An example is a job with routes.
    """
    problems = {
        "routes": _routes_problem(spec),
        "healthcheck": port_check_problem(spec.task.container),
        "idle_after": _idle_problem(spec),
        "autoscale": _autoscale_problem(spec),
        "canary": _canary_problem(spec),
    }
    for key, problem in problems.items():
        if problem:
            yield key, problem


def _mode(spec: ServiceSpec) -> str:
    return spec.mode.WhichOneof("mode") or "replicated"


def _kind(spec: ServiceSpec) -> str:
    if _mode(spec) in JOB_MODES:
        return "a job"
    return "a standalone container" if spec.task.HasField("standalone") else f"a {_mode(spec)} service"


def _is_service(spec: ServiceSpec) -> bool:
    return _mode(spec) not in JOB_MODES and not spec.task.HasField("standalone")


def _is_replicated(spec: ServiceSpec) -> bool:
    return _is_service(spec) and _mode(spec) == "replicated"


def _routes_problem(spec: ServiceSpec) -> str:
    if spec.endpoint.routes and not _is_service(spec):
        return f"{_kind(spec)} cannot have routes: remove them, or make it a replicated service"
    network_mode = spec.task.container.namespaces.network
    if network_mode in (HOST, NONE) and routes_to_tasks(spec):
        return f"routes cannot reach tasks with network_mode {network_mode}: remove one of them"
    limits_by_host = Counter(route.host for route in spec.endpoint.routes for _ in route.rate_limit)
    for host, count in limits_by_host.items():
        if count > defaults.HOST_RATE_LIMITS:
            return f"the routes of {host} have {count} rate limits: keep at most {defaults.HOST_RATE_LIMITS}"
    return ""


def _idle_problem(spec: ServiceSpec) -> str:
    if not spec.idle_after_ms:
        return ""
    if not _is_replicated(spec):
        return f"{_kind(spec)} cannot scale to zero: remove idle_after, or make it a replicated service"
    if not routes_to_tasks(spec):
        return "only a request to a route wakes an idle service: add a route, or remove idle_after"
    if 0 < spec.idle_after_ms < defaults.IDLE_AFTER_MIN_MS:
        return f"idle_after is too short: write {defaults.IDLE_AFTER_MIN_MS // 1000}s or more"
    return ""


def _autoscale_problem(spec: ServiceSpec) -> str:
    if not spec.HasField("autoscale"):
        return ""
    if not _is_replicated(spec):
        return f"{_kind(spec)} cannot be autoscaled: remove autoscale, or make it a replicated service"
    return autoscale_problem(spec, is_routed=routes_to_tasks(spec))


def _canary_problem(spec: ServiceSpec) -> str:
    if not spec.HasField("canary"):
        return ""
    if not _is_service(spec):
        return f"{_kind(spec)} has no rolling updates: remove canary"
    if not spec.canary.replicas:
        return "a canary needs at least 1 replica: raise it, or remove canary"
    if spec.canary.HasField("traffic") and not routes_to_tasks(spec):
        return "only requests to routes can be divided: add a route, or remove the canary's traffic"
    fewest_replicas = spec.autoscale.min_replicas or spec.mode.replicated.replicas
    volume = exclusive_volume(spec) if fewest_replicas == 1 else ""
    if volume:
        advice = "remove canary, or set update_config.order to start-first if that is safe"
        return f"a canary would write to volume {volume} at the same time as the only replica: {advice}"
    return ""


def domain_covers(domain: str, host: str) -> bool:
    """Returns whether a team's domain covers a host.

    ``*.example.com`` covers all hosts at any depth below example.com. Any other domain covers only itself.
    """
    return host.endswith(domain[1:]) if is_wildcard(domain) else host == domain

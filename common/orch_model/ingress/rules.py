"""What a service's routes, canary and idle time must satisfy, and which hosts a team's domain covers."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from orch_model.ingress.syntax import is_valid_host, is_valid_path, is_wildcard, route_name
from orch_model.network.features import HOST, NONE
from orch_model.services.autoscale import autoscale_problem
from orch_model.services.canary import exclusive_volume
from orch_model.services.modes import routes_to_tasks
from orch_model.services.port_checks import port_check_problem
from orch_proto import defaults
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import Route


def invalid_route_reason(route: Route) -> str:
    """Returns what is wrong with a route and what to do about it, or an empty string."""
    name = route_name(route)
    if not is_valid_host(route.host) or not is_valid_path(route.path):
        return f"{name!r} is not a valid route: write a lower-case host, and a path such as /api"
    if route.redirect and (not is_valid_host(route.redirect) or is_wildcard(route.redirect)):
        return f"{name} cannot redirect to {route.redirect!r}: write one host, such as shop.example.com"
    problems = {
        f"{name} covers a whole top-level domain: write *.example.com": route.host.count(".") == 1
        and is_wildcard(route.host),
        f"{name} redirects to itself: redirect to another host": route.redirect == route.host,
        f"{name} redirects, so it takes no port and no strip_path: remove them": route.redirect
        and (route.port or route.strip_path),
        f"{name} has strip_path but no path: add one, or remove strip_path": route.strip_path and not route.path,
        f"{route.host} needs its own certificate: orch cannot order wildcards": is_wildcard(route.host)
        and not (route.certificate or route.certificate_id),
    }
    return next((text for text, applies in problems.items() if applies), "")


def unknown_port(route: Route, candidates: Collection[int], source: str) -> str:
    """Explains that a route needs a port, because `source` does not have exactly one."""
    ports = sorted(candidates)
    listed = ", ".join(map(str, ports[:10])) + (" and more" if len(ports) > 10 else "")
    found = f"{source} has the ports {listed}" if ports else f"{source} declares none"
    name, port = route_name(route), ports[0] if ports else "PORT"
    advice = f"write {{host: {name}, port: {port}}} (in a flag or label: {name},port={port})"
    return f"the route {name} needs a port, because {found}: {advice}"


def mismatches(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yields the key below ``x-orch`` and the problem of each setting that does not fit the rest of the service."""
    mode = (spec.mode.WhichOneof("mode") or "replicated").replace("_", "-")
    is_job, is_standalone = mode.endswith("job"), spec.task.HasField("standalone")
    kind = "a job" if is_job else "a standalone container" if is_standalone else f"a {mode} service"
    is_service = not is_job and not is_standalone
    is_replicated = is_service and mode == "replicated"
    is_routed = routes_to_tasks(spec)
    if spec.endpoint.routes and not is_service:
        yield "routes", f"{kind} cannot have routes: remove them, or make it a replicated service"
    elif is_routed and (network_mode := spec.task.container.namespaces.network) in (HOST, NONE):
        yield "routes", f"routes cannot reach tasks with network_mode {network_mode}: remove one of them"
    if problem := port_check_problem(spec.task.container):
        yield "healthcheck", problem
    if spec.idle_after_ms and not is_replicated:
        yield "idle_after", f"{kind} cannot scale to zero: remove idle_after, or make it a replicated service"
    elif spec.idle_after_ms and not is_routed:
        yield "idle_after", "only a request to a route wakes an idle service: add a route, or remove idle_after"
    elif 0 < spec.idle_after_ms < defaults.IDLE_AFTER_MIN_MS:
        yield "idle_after", f"idle_after is too short: write {defaults.IDLE_AFTER_MIN_MS // 1000}s or more"
    if spec.HasField("autoscale") and not is_replicated:
        yield "autoscale", f"{kind} cannot be autoscaled: remove autoscale, or make it a replicated service"
    elif spec.HasField("autoscale") and (problem := autoscale_problem(spec, is_routed=is_routed)):
        yield "autoscale", problem
    fewest = spec.autoscale.min_replicas or spec.mode.replicated.replicas
    if spec.HasField("canary") and not is_service:
        yield "canary", f"{kind} has no rolling updates: remove canary"
    elif spec.HasField("canary") and not spec.canary.replicas:
        yield "canary", "a canary needs at least 1 replica: raise it, or remove canary"
    elif spec.canary.HasField("traffic") and not is_routed:
        yield "canary", "only requests to routes can be divided: add a route, or remove the canary's traffic"
    elif spec.HasField("canary") and fewest == 1 and (volume := exclusive_volume(spec)):
        advice = "remove canary, or set update_config.order to start-first if that is safe"
        yield "canary", f"a canary would write to volume {volume} at the same time as the only replica: {advice}"


def domain_covers(domain: str, host: str) -> bool:
    """Returns whether a host is the domain, or is at any depth below a domain that starts with ``*.``."""
    return host.endswith(domain[1:]) if is_wildcard(domain) else host == domain

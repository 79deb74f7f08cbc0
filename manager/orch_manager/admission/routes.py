"""Admission checks for routes: conflicts between owners, certificates, redirect loops and the limits of teams.

Only what a request adds is checked, so that a running stack can always be redeployed.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from typing import NamedTuple

from orch_manager.admission.route_nodes import check_route_nodes
from orch_manager.state.dns_zones import lacks_zone, zone_advice
from orch_manager.state.own_certificates import read_own_certificate
from orch_manager.state.routes import Claim, Claims, Owner, route_owner
from orch_manager.store.tables import StoreReader
from orch_model.ingress.routes_and_ports import claimed_routes, routes_among
from orch_model.ingress.syntax import is_wildcard, route_name, wildcard_of
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.effects import needs_new_tasks
from orch_model.services.modes import most_tasks
from orch_proto import defaults
from orch_proto.objects_pb2 import ROLLOUT_PHASE_SUCCEEDED as SUCCEEDED
from orch_proto.objects_pb2 import Node, Secret, Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import FAILURE_ACTION_ROLLBACK, Route
from orch_rpc.authorization import current_call
from orch_rpc.callers import UserRole
from orch_rpc.errors import Denial, FailedPrecondition, InvalidArgument, PermissionDenied


@dataclass(frozen=True, slots=True)
class RequestContext:
    """The facts about a request that admission needs in addition to the services that the request writes."""

    now_ms: int
    #: The team that owns the services, or "" for the administrators.
    team: str
    is_rollback: bool = False
    #: For a deploy: the stack's name, the secrets that it creates by ID, and the names of the services that it prunes.
    stack: str = ""
    new_secrets: Mapping[str, Secret] = field(default_factory=dict, repr=False)
    pruned: Collection[str] = ()


class _Load(NamedTuple):
    """The load that one service puts on the ingress proxy, which counts towards its team's limits."""

    #: The service's routes, as (host, path) pairs.
    routes: set[tuple[str, str]]
    tasks: int
    #: The hosts that have or will get access rules, each with the largest number of `allow_ips` ranges in its rules.
    protected: dict[str, int]
    #: The number of redirects and rate limits of each route, by its name.
    path_rules: dict[str, int]


def admit_routes(
    reader: StoreReader, writes: Sequence[tuple[ServiceSpec, Service | None]], what: str, request: RequestContext
) -> list[str]:
    """Checks the routes in a request's service specs, and returns warnings for the user.

    `writes` pairs each new spec with the stored service that it replaces, or with None for a new service.

    Raises:
        OrchError: a route is refused, for example because its host belongs to another stack.
    """
    if request.team:  # This check comes first, because it limits the work below.
        _check_totals(reader, writes, request, what)
    old = [
        Claim(route_owner(reader, item), spec.annotations.name, route)
        for spec, item in writes
        if item
        for route in item.spec.endpoint.routes
    ]
    new = [
        Claim(owner_after(reader, spec, current, request), spec.annotations.name, route)
        for spec, current in writes
        for route in spec.endpoint.routes
    ]
    warnings: list[str] = []
    if old != new or (new and request.pruned):
        replaced = {*request.pruned, *(spec.annotations.name for spec, _ in writes)}
        before, after = Claims(reader), Claims(reader, replaced)
        # Cached, because every route of a host may name the same certificate.
        problem_of = cache(partial(_certificate_problem, reader, request))
        for claim in new:
            if existing := after.find_conflict(claim):
                raise FailedPrecondition(what, *_conflict(claim, existing, request), route=route_name(claim.route))
            if claim.route.certificate_id:
                warnings += _check_certificate(problem_of, claim, before, what, request)
                _check_same_certificate(claim, after, what)
            after.add(claim)
        if not request.is_rollback:  # The removal of a DNS zone must not prevent a rollback.
            _check_wildcards(reader, new, before, after, what)
        _check_redirects(after, {claim.route.host for claim in (*old, *new)}, what)
        if request.is_rollback:
            lost = (claim.route for claim in old if claim.route.path not in after.hosts.get(claim.route.host, ()))
            warnings += (f"{route_name(route)} is no longer routed: that release does not have it" for route in lost)
    return warnings + check_route_nodes(reader, writes, request.pruned, what)


def owner_after(reader: StoreReader, spec: ServiceSpec, current: Service | None, request: RequestContext) -> Owner:
    """Returns who will own a service's routes after a request: the service's stack, or else the service itself."""
    if current is not None and current.stack_id:
        return route_owner(reader, current)
    stack = request.stack or spec.annotations.labels.get(NAMESPACE_LABEL)
    return Owner("stack", stack, request.team) if stack else Owner("service", spec.annotations.name, request.team)


def _conflict(claim: Claim, existing: Claim, request: RequestContext) -> tuple[str, str]:
    """Returns the reason and the advice for the error about a route that conflicts with an existing route.

    The existing route's owner and host are named only if the caller may see that owner.
    """
    subject = f"cannot route {route_name(claim.route)} to service {claim.service}"
    if existing.owner == claim.owner:
        remove = f"remove {existing.service} with --prune" if request.stack else "remove one of them"
        return f"{subject}: service {existing.service} has that route", f"{remove}, or give one a path"
    if not current_call().caller.may_see(existing.owner.team):
        return f"{subject}: it belongs to another stack", "choose another host, or ask an admin"
    owner = f"{existing.owner.kind} {existing.owner.name}"
    host = "the host" if existing.route.host == claim.route.host else f"it overlaps with {existing.route.host}, which"
    if existing.is_leaving:
        return f"{subject}: {host} belongs to {owner} until its release has ended", "wait, or choose another host"
    return f"{subject}: {host} belongs to {owner}", f"choose another host, or remove it from {owner} first"


def _check_totals(
    reader: StoreReader, writes: Sequence[tuple[ServiceSpec, Service | None]], request: RequestContext, what: str
) -> None:
    """Enforces a team's limits on hosts, routes, proxy servers, `allow_ips` ranges, redirects and rate limits.

    The limits leave room for other stacks in the ACME CA's rate limits and in the proxy. Only an increase is rejected,
    so a team that is above a limit may keep what it has.
    """
    written = {spec.annotations.name: _load(reader, spec, current, request) for spec, current in writes}
    if not any(load.routes for load in written.values()):
        return
    stored = {
        item.spec.annotations.name: _load(reader, item.spec, item, request)
        for item in reader.find(Service, team=request.team)
        if not item.pending_delete
    }
    # A pruned service counts, because it keeps its routes until the release has succeeded.
    before, after = _totals(stored.values()), _totals((stored | written).values())
    limits = {
        "hosts": defaults.TEAM_HOSTS,
        "routes": defaults.TEAM_ROUTES,
        "routes times tasks": defaults.TEAM_SERVERS,
        "ranges in allow_ips": defaults.TEAM_ALLOWED_RANGES,
        "redirects and rate limits": defaults.TEAM_PATH_RULES,
    }
    causes = _last_additions(stored.values(), [route for spec, _ in writes for route in spec.endpoint.routes])
    for (noun, limit), had, has, route in zip(limits.items(), before, after, causes, strict=True):
        if has > max(limit, had):
            reason = f"team {request.team} may have {limit} {noun} in total, and would have {has}"
            raise PermissionDenied(what, reason, "remove some first", denial=Denial.QUOTA, route=route)


def _last_additions(stored: Collection[_Load], routes: Iterable[Route]) -> tuple[str, ...]:
    """Returns the route to blame in an error for each of the `_totals`.

    That is the name of the last of `routes` that increases the total, or an empty string if none does.
    """
    known = {each for load in stored for each in load.routes}
    hosts = {host for host, _ in known}
    ranges = _largest(item for load in stored for item in load.protected.items())
    path_rules = _largest(item for load in stored for item in load.path_rules.items())
    new_host = new_route = more_ranges = more_path_rules = ""
    for route in routes:
        if route.host not in hosts:
            new_host = route_name(route)
        if (route.host, route.path) not in known:
            new_route = route_name(route)
        if len(route.access_rules.allow_ips) > ranges.get(route.host, 0):
            more_ranges = route_name(route)
        if _count_path_rules(route) > path_rules.get(route_name(route), 0):
            more_path_rules = route_name(route)
    return new_host, new_route, new_route, more_ranges, more_path_rules


def _count_path_rules(route: Route) -> int:
    return len(route.redirects) + len(route.rate_limit)


def _totals(loads: Collection[_Load]) -> tuple[int, ...]:
    """Returns how many hosts, routes, proxy servers (routes times tasks), ranges and path rules services need.

    A wildcard's routes count again for each protected host that matches the wildcard, because copies of them will serve
    that host if it loses its own routes.
    """
    ranges = _largest(item for load in loads for item in load.protected.items())
    wildcards = {host: wildcard_of(host) for host in ranges if not is_wildcard(host)}
    below = Counter(wildcards.values())

    def count_with_copies(routes: set[tuple[str, str]]) -> int:
        # The copies are counted rather than listed: no limit has been applied yet, so there could be billions.
        return sum(1 + below[host] for host, path in routes if (wildcards.get(host), path) not in routes)

    routes = {route for load in loads for route in load.routes}
    hosts = {host for host, _ in routes}
    hosts |= {host for host, wildcard in wildcards.items() if wildcard in hosts}
    servers = sum(count_with_copies(load.routes) * load.tasks for load in loads)
    path_rules = _largest(item for load in loads for item in load.path_rules.items())
    return len(hosts), count_with_copies(routes), servers, sum(ranges.values()), sum(path_rules.values())


def _largest(counts: Iterable[tuple[str, int]]) -> dict[str, int]:
    """Returns the largest count for each name, given (name, count) pairs."""
    return dict(sorted(counts))


def _load(reader: StoreReader, spec: ServiceSpec, current: Service | None, request: RequestContext) -> _Load:
    """Returns the routes, task count and protected hosts that a service counts towards its team's proxy limits.

    Besides the routes in the new spec, this includes old routes that the service keeps during the rollout or that a
    rollback could restore.
    """
    specs = [spec]
    action = spec.update.failure_action
    may_roll_back = action == FAILURE_ACTION_ROLLBACK or (request.stack and not action)  # A deploy may infer it.
    if current is not None and may_roll_back:
        specs += [current.spec] if current.rollout.phase == SUCCEEDED else [current.spec, current.previous.spec]
    tasks = len(reader.all(Node)) if spec.mode.WhichOneof("mode") == "global" else most_tasks(spec)
    routes = [route for each in specs for route in each.endpoint.routes]
    if current is not None:
        # In a deploy, even an unchanged service may keep its old routes for a while: another service may restart it,
        # replace its pod or take over its routes.
        may_keep = request.stack or needs_new_tasks(current.spec, spec)
        routes += claimed_routes(current) if may_keep else routes_among(current.routes_and_ports)
    host_rules = [(route.host, route.access_rules) for route in routes if route.HasField("access_rules")]
    if current is not None:
        host_rules += ((host, kept.access_rules) for host, kept in current.protected_hosts.items())
    protected = _largest((host, len(rules.allow_ips)) for host, rules in host_rules)
    path_rules = _largest((route_name(route), _count_path_rules(route)) for route in routes)
    return _Load({(route.host, route.path) for route in routes}, tasks, protected, path_rules)


def _check_certificate(
    problem_of: Callable[[str, str], str], claim: Claim, before: Claims, what: str, request: RequestContext
) -> Iterator[str]:
    """Validates the user's own certificate in a route if it is new for the host, and yields warnings.

    In a rollback, a host that already has such a certificate keeps it: the route is modified to name the present
    certificate.

    Raises:
        InvalidArgument: the secret does not contain a valid certificate and key for the host.
    """
    route = claim.route
    present = before.certificates[route.host].route if route.host in before.certificates else Route()
    if present.certificate_id == route.certificate_id:
        return
    if request.is_rollback and present.certificate_id:
        route.certificate, route.certificate_id = present.certificate, present.certificate_id
        yield f"{route.host} keeps its present certificate"
        return
    if current_call().caller.user_role is UserRole.READ:
        return  # A read-only user's dry run must not reveal anything about a secret's content.
    if problem := problem_of(route.certificate_id, route.host):
        advice = f"give it a valid chain for {route.host} and its key, for example: cat fullchain.pem privkey.pem"
        raise InvalidArgument(
            what, f"service {claim.service}: secret {route.certificate} {problem}", advice, route=route_name(route)
        )


def _certificate_problem(reader: StoreReader, request: RequestContext, secret_id: str, host: str) -> str:
    secret = request.new_secrets.get(secret_id) or reader.get(Secret, secret_id) or Secret()
    try:
        leaf = read_own_certificate(secret.spec.data, host).leaf
    except ValueError as error:
        return str(error)
    if leaf.not_valid_before_utc.timestamp() * 1000 > request.now_ms + defaults.CERTIFICATE_SKEW_MS:
        return f"has a certificate that is not valid until {leaf.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
    has_expired = leaf.not_valid_after_utc.timestamp() * 1000 <= request.now_ms
    return f"has a certificate that expired on {leaf.not_valid_after_utc:%Y-%m-%d}" if has_expired else ""


def _check_wildcards(reader: StoreReader, new: Sequence[Claim], before: Claims, after: Claims, what: str) -> None:
    for claim in new:
        host = claim.route.host
        was_without = host in before.hosts and host not in before.certificates
        if host not in after.certificates and not was_without and lacks_zone(reader, host):
            reason = f"service {claim.service}: orch cannot order a certificate for {host} without its DNS zone"
            advice = f"{zone_advice(host)}; or give the route your own `certificate`"
            raise FailedPrecondition(what, reason, advice, route=route_name(claim.route))


def _check_same_certificate(claim: Claim, claims: Claims, what: str) -> None:
    route = claim.route
    other = claims.certificates.get(route.host, claim)
    if other.route.certificate_id != route.certificate_id:
        services = " and ".join(sorted({other.service, claim.service}))
        reason = f"the routes of {services} have different certificates for {route.host}"
        raise InvalidArgument(
            what, reason, "name it in one route only: it serves all paths of the host", route=route_name(route)
        )


def _check_redirects(claims: Claims, changed: Collection[str], what: str) -> None:
    """Rejects redirect loops and overlong redirect chains that involve the `changed` hosts.

    It is enough to follow each redirect with its own path, because the longest path in a loop matches all of the loop's
    routes.
    """
    for first in (claim.route for claim in claims if claim.route.redirect):
        chain = _redirect_chain(claims, first)
        if len(chain) <= defaults.ROUTE_REDIRECTS:
            continue
        is_loop = chain[-1] in chain[:-1]
        if not is_loop and first.host not in changed:
            continue  # Anybody can point a long chain at a host, which must not block the host's owner.
        # The error should name one of the request's own routes, so those are tried first.
        for route in sorted(chain, key=lambda each: each.host not in changed):
            if route.host in changed or route.redirect in changed:
                reason = f"the redirect from {route_name(route)} to {route.redirect} leads into a loop"
                raise InvalidArgument(
                    what, reason, "redirect to a host that a service answers", route=route_name(route)
                )


def _redirect_chain(claims: Claims, first: Route) -> list[Route]:
    """Returns the chain of redirect routes that an HTTP request follows from `first`, up to one more than the limit."""
    chain = [first]
    while len(chain) <= defaults.ROUTE_REDIRECTS:
        route = claims.match(chain[-1].redirect, first.path)
        if route is None or not route.redirect:
            break
        chain.append(route)
    return chain

"""Admits routes and grants of domains. Only what a request adds is checked, so that what runs can be deployed again."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations

from orch_manager.admission.route_nodes import check_route_nodes
from orch_manager.state.own_certificates import read_own_certificate
from orch_manager.state.routes import Claim, Claims, Owner, owner_of
from orch_manager.store.tables import StoreReader
from orch_model.access.stack_prefix import prefix_covers, prefixes_overlap
from orch_model.ingress.rules import domain_covers, is_domain_granted
from orch_model.ingress.syntax import is_valid_host, route_name
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.modes import most_tasks
from orch_proto import defaults
from orch_proto.objects_pb2 import RELEASE_OUTCOME_SUCCEEDED as SUCCEEDED
from orch_proto.objects_pb2 import Cluster, Node, Secret, Service
from orch_proto.specs_pb2 import DomainGrant, ServiceSpec
from orch_proto.types_pb2 import FAILURE_ACTION_ROLLBACK, Route
from orch_rpc.authorization import current_call
from orch_rpc.callers import STACK_PREFIX, UserRole
from orch_rpc.errors import Denial, FailedPrecondition, InvalidArgument, PermissionDenied


@dataclass(frozen=True, slots=True)
class RequestContext:
    """What admission needs to know about a request besides its services."""

    now_ms: int
    is_rollback: bool = False
    #: For a deploy: the stack's name, the secrets that it creates by ID, and the names of the services that it prunes.
    stack: str = ""
    new_secrets: Mapping[str, Secret] = field(default_factory=dict, repr=False)
    pruned: Collection[str] = ()


def admit_routes(
    reader: StoreReader, writes: Sequence[tuple[ServiceSpec, Service | None]], what: str, request: RequestContext
) -> list[str]:
    """Checks the routes of each spec, given with the service that it replaces. Returns warnings.

    Raises:
        OrchError: a route is refused.
    """
    old = [
        Claim(owner_of(reader, item), spec.annotations.name, route)
        for spec, item in writes
        if item
        for route in item.spec.endpoint.routes
    ]
    new = [
        Claim(_owner(reader, spec, current, request), spec.annotations.name, route)
        for spec, current in writes
        for route in spec.endpoint.routes
    ]
    warnings: list[str] = []
    if old != new or (new and request.pruned):
        before, after = (
            Claims(reader),
            Claims(reader, {*request.pruned, *(spec.annotations.name for spec, _ in writes)}),
        )
        for claim in new:
            _check_grant(reader, claim, before, what)
            if rival := after.rival(claim):
                raise FailedPrecondition(what, *_conflict(claim, rival, request))
            if claim.route.certificate_id:
                warnings += _check_certificate(reader, claim, before, what, request)
                _check_same_certificate(claim, after, what)
            after.add(claim)
        _check_redirects(after, {claim.route.host for claim in (*old, *new)}, what)
        if request.is_rollback:
            lost = (claim.route for claim in old if claim.route.path not in after.hosts.get(claim.route.host, ()))
            warnings += (f"{route_name(route)} is no longer routed: that version does not have it" for route in lost)
    _check_totals(reader, writes, request.pruned, what)
    return warnings + check_route_nodes(reader, writes, request.pruned, what)


def _owner(reader: StoreReader, spec: ServiceSpec, current: Service | None, request: RequestContext) -> Owner:
    if current is not None and current.stack_id:
        return owner_of(reader, current)
    stack = request.stack or spec.annotations.labels.get(NAMESPACE_LABEL)
    return Owner("stack", stack) if stack else Owner("service", spec.annotations.name)


def _conflict(claim: Claim, rival: Claim, request: RequestContext) -> tuple[str, str]:
    """Returns the reason and the advice. Another owner and its hosts are named only if the caller may see it."""
    subject = f"cannot route {route_name(claim.route)} to service {claim.service}"
    if rival.owner == claim.owner:
        remove = f"remove {rival.service} with --prune" if request.stack else "remove one of them"
        return f"{subject}: service {rival.service} has that route", f"{remove}, or give one a path"
    if not prefix_covers(current_call().caller.stack_prefix, rival.owner.name):
        return f"{subject}: it belongs to another stack", "choose another host, or ask an admin"
    owner = " ".join(rival.owner)
    host = "the host" if rival.route.host == claim.route.host else f"it overlaps with {rival.route.host}, which"
    return f"{subject}: {host} belongs to {owner}", f"choose another host, or remove it from {owner} first"


def _check_grant(reader: StoreReader, claim: Claim, before: Claims, what: str) -> None:
    """Refuses a limited user a host that the stack has neither been granted nor routes already."""
    prefix, host = current_call().caller.stack_prefix, claim.route.host
    if not prefix or ((holder := before.holder(host)) and holder.owner == claim.owner):
        return
    if not any(
        is_domain_granted(cluster.spec.domain_grants, claim.owner.name, host) for cluster in reader.all(Cluster)
    ):
        raise PermissionDenied(
            what,
            f"cannot route {host}: it has not been granted to {' '.join(claim.owner)}",
            f"see orch domain ls, or ask an admin to run: orch domain grant '{host}' {prefix}",
            denial=Denial.SCOPE,
        )


def _check_totals(
    reader: StoreReader, writes: Sequence[tuple[ServiceSpec, Service | None]], pruned: Collection[str], what: str
) -> None:
    """Leaves room for other stacks in the CA's rate limits and in the proxy. Only increases are checked."""
    prefix = current_call().caller.stack_prefix
    written = {spec.annotations.name: _load(reader, spec, current) for spec, current in writes if prefix}
    if not any(routes for routes, _ in written.values()):
        return
    stored = {
        item.spec.annotations.name: _load(reader, item.spec, item)
        for item in reader.all(Service)
        if not item.pending_delete and prefix_covers(prefix, owner_of(reader, item).name)
    }
    kept = {name: load for name, load in stored.items() if name not in pruned}
    before, after = (
        (
            len({host for routes, _ in loads for host, _ in routes}),
            len({route for routes, _ in loads for route in routes}),
            sum(len(routes) * tasks for routes, tasks in loads),
        )
        for loads in (stored.values(), (kept | written).values())
    )
    limits = (defaults.LIMITED_USER_HOSTS, defaults.LIMITED_USER_ROUTES, defaults.LIMITED_USER_SERVERS)
    for noun, had, has, limit in zip(("hosts", "routes", "routes times tasks"), before, after, limits, strict=True):
        if has > max(limit, had):
            reason = f"your stacks may have {limit} {noun} in total, and would have {has}"
            advice = "remove some first, or ask an admin to deploy it"
            raise PermissionDenied(what, reason, advice, denial=Denial.QUOTA)


def _load(reader: StoreReader, spec: ServiceSpec, current: Service | None) -> tuple[set[tuple[str, str]], int]:
    """Returns a service's hosts and paths, with those that an automatic rollback could restore, and its tasks."""
    specs = [spec]
    if current is not None and spec.update.failure_action == FAILURE_ACTION_ROLLBACK:
        specs += [current.spec] if current.outcome == SUCCEEDED else [current.spec, current.previous_spec]
    tasks = len(reader.all(Node)) if spec.mode.WhichOneof("mode") == "global" else most_tasks(spec)
    return {(route.host, route.path) for each in specs for route in each.endpoint.routes}, tasks


def _check_certificate(
    reader: StoreReader, claim: Claim, before: Claims, what: str, request: RequestContext
) -> Iterator[str]:
    """Checks a certificate that is new for its host. A rollback keeps the present one if the earlier one is useless."""
    route = claim.route
    present = before.certificates[route.host].route if route.host in before.certificates else Route()
    # A reader's plan must not depend on the content of secrets.
    if present.certificate_id == route.certificate_id or current_call().caller.user_role is UserRole.READ:
        return
    secret = request.new_secrets.get(route.certificate_id) or reader.get(Secret, route.certificate_id) or Secret()
    if not (problem := _certificate_problem(secret.spec.data, route.host, request.now_ms)):
        return
    reason = f"secret {route.certificate} {problem}"
    if not (request.is_rollback and present.certificate_id):
        advice = f"give it a valid chain for {route.host} and its key, for example: cat fullchain.pem privkey.pem"
        raise InvalidArgument(what, f"service {claim.service}: {reason}", advice)
    route.certificate, route.certificate_id = present.certificate, present.certificate_id
    yield f"{route.host} keeps its present certificate: in that version, {reason}"


def _certificate_problem(data: bytes, host: str, now_ms: int) -> str:
    try:
        leaf = read_own_certificate(data, host).leaf
    except ValueError as error:
        return str(error)
    if leaf.not_valid_before_utc.timestamp() * 1000 > now_ms + defaults.CERTIFICATE_SKEW_MS:
        return f"has a certificate that is not valid until {leaf.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
    has_expired = leaf.not_valid_after_utc.timestamp() * 1000 <= now_ms
    return f"has a certificate that expired on {leaf.not_valid_after_utc:%Y-%m-%d}" if has_expired else ""


def _check_same_certificate(claim: Claim, claims: Claims, what: str) -> None:
    route = claim.route
    if (other := claims.certificates.get(route.host, claim)).route.certificate_id != route.certificate_id:
        services = " and ".join(sorted({other.service, claim.service}))
        reason = f"the routes of {services} have different certificates for {route.host}"
        raise InvalidArgument(what, reason, "name it in one route only: it serves all paths of the host")


def _check_redirects(claims: Claims, changed: Collection[str], what: str) -> None:
    """Refuses loops. Trying each redirect's own path is enough: a loop's longest path matches all its routes."""
    for first in (claim.route for claim in claims if claim.route.redirect):
        chain = [first]
        while len(chain) <= defaults.ROUTE_REDIRECTS:
            if (route := claims.match(chain[-1].redirect, first.path)) is None or not route.redirect:
                break
            chain.append(route)
        else:
            if first.host not in changed and chain[-1] not in chain[:-1]:
                continue  # anybody can point a long chain at a host
            if own := next((route for route in chain if route.host in changed or route.redirect in changed), None):
                reason = f"the redirect from {route_name(own)} to {own.redirect} leads into a loop"
                raise InvalidArgument(what, reason, "redirect to a host that a service answers")


def check_domain_grants(grants: Sequence[DomainGrant], stored: Sequence[DomainGrant], what: str) -> None:
    """Checks the grants that are about to replace the cluster's. Unrelated prefixes never share a host.

    Raises:
        InvalidArgument: a domain or prefix is not valid.
        FailedPrecondition: two grants overlap.
    """
    if grants == stored:
        return
    for grant in grants:
        if not is_valid_host(grant.domain):
            raise InvalidArgument(what, f"{grant.domain!r} is not a valid domain", "write '*.example.com' or a host")
        if not STACK_PREFIX.fullmatch(grant.prefix):
            reason = f"{grant.prefix!r} is not a valid stack prefix"
            raise InvalidArgument(what, reason, "use lowercase letters, digits, - and _, without a wildcard")
    for (one, first), (other, second) in combinations(((grant.domain, grant.prefix) for grant in grants), 2):
        if (domain_covers(one, other) or domain_covers(other, one)) and not prefixes_overlap(first, second):
            reason = f"{other} overlaps with {one}, which is granted to {first}"
            raise FailedPrecondition(what, reason, f"revoke that first: orch domain revoke '{one}' {first}")

"""Works out which access rules a request declares, validates them, and warns about hosts that remain open.

Access rules (`allow_ips`, `basic_auth` and `forward_auth`) say who may use a routed host, and are declared in the
host's route without a path. `store.access_rules` applies the declarations when the transaction ends.
"""

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from copy import deepcopy
from functools import cache
from typing import Final, NamedTuple

from orch_manager.state.queries import name_of
from orch_manager.state.routes import ingress_nodes
from orch_manager.store.access_rules import (
    AccessRulesByHost,
    access_rules_of,
    bound_access_rules,
    claimants,
    claimed_hosts,
    declaring_routes,
    forward_auth_targets,
    present_access_rules,
    protected_below,
    with_settled_access_rules,
)
from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.ingress.access_rules import (
    REBIND_ADVICE,
    forward_auth_host,
    may_authenticate_for,
    owner_key,
    owner_name,
    owner_team,
)
from orch_model.ingress.forward_auth import ForwardAuthTargets, blocks_sign_in_pages, forward_auth_refusal
from orch_model.ingress.passwords import SHORTEST_SAFE_PASSWORD, has_short_password, parse_passwords
from orch_model.ingress.routes_and_ports import claimed_routes
from orch_model.ingress.syntax import wildcard_of
from orch_model.services.releases import is_leaving
from orch_proto import defaults
from orch_proto.objects_pb2 import NODE_STATE_READY, HostAccessRules, Secret, Service
from orch_proto.types_pb2 import AccessRules, Route
from orch_rpc.authorization import current_call
from orch_rpc.callers import UserRole
from orch_rpc.errors import FailedPrecondition, InvalidArgument
from orch_support.text import first_few

_NAMED: Final = 5
#: The bytes that each basic auth password adds to the `AssignedAccessRules` message that nodes receive.
_DIGEST_BYTES: Final = 34


class AdmittedAccessRules(NamedTuple):
    """The result of `admit_access_rules`: the access rules that a request declares, and warnings for the user."""

    #: The declared rules by host name, where None opens the host. They belong in `Transaction.declared_access_rules`.
    declared: AccessRulesByHost
    warnings: list[str]


def admit_access_rules(
    reader: StoreReader, written: Collection[StoreObject], declarers: Collection[str], what: str, *, is_deploy: bool
) -> AdmittedAccessRules:
    """Validates a request's changes to the access rules of routed hosts, and returns the rules that it declares.

    Args:
        reader: the state before the request.
        written: the objects that the request creates and updates. The services among them are modified in place to
            carry their new access rules, which saves a second write.
        declarers: the names of the services whose specs the user has sent. This is empty for a rollback.
        what: the first part of error messages.
        is_deploy: whether the specs come from a stack file. A service update repeats the stored spec, so only the rules
            that it changes count as declared.

    Raises:
        OrchError: a basic auth secret is invalid, the forward-auth service belongs to another team, or the rules are
            too large.
    """
    after = PendingState(reader)
    for item in written:
        after.set(type(item), item.id, item)
    declaring = [service for name in declarers for service in after.find(Service, name=name)]
    declared, warnings = _declarations(reader, after, declaring, what, is_deploy=is_deploy)
    declared |= dict(_renewed_access_rules(reader, after, declaring, declared))
    edited = {item.id: item for item in written if isinstance(item, Service)}
    originals = {service_id: reader.get(Service, service_id) for service_id in edited}
    copied_bytes = 0
    for service in with_settled_access_rules(after, originals, declared):
        # Every service on a host gets a copy of the host's access rules, so a small request could otherwise allocate
        # gigabytes.
        copied_bytes += sum(each.ByteSize() for each in service.protected_hosts.values())
        if copied_bytes > defaults.TRANSACTION_BYTES:
            why = f"the access rules of all services have more than {defaults.TRANSACTION_BYTES} bytes"
            raise FailedPrecondition(
                what, why, "shorten allow_ips and public_paths, or let fewer services share a host"
            )
        after.set(Service, service.id, service)
        if service.id in edited:
            edited[service.id].CopyFrom(service)
    touched = (*declaring, *edited.values(), *filter(None, originals.values()))
    hosts = sorted({host for service in touched for host in claimed_hosts(service)})
    if declarers:
        _check_wildcards(reader, after, hosts, what)
        _check_sizes(after, hosts, what)
    warnings += _unusable_forward_auth(after, hosts)
    changed = [host for host in hosts if access_rules_of(after, host) not in (None, access_rules_of(reader, host))]
    return AdmittedAccessRules(declared, [*warnings, *_gap_warnings(after, hosts), *_node_warnings(reader, changed)])


def declare_access_rules(
    transaction: Transaction, written: Collection[Service], declarers: Collection[str], what: str
) -> list[str]:
    """Validates the access rules of services that a transaction is about to write, and declares them in it.

    This is `admit_access_rules` for writes other than a deploy. Returns warnings for the user.
    """
    declared, warnings = admit_access_rules(transaction, written, declarers, what, is_deploy=False)
    transaction.declared_access_rules.update(declared)
    return warnings


def _declarations(
    before: StoreReader, after: StoreReader, declaring: Iterable[Service], what: str, *, is_deploy: bool
) -> tuple[dict[str, HostAccessRules | None], list[str]]:
    """Returns the access rules that the given services declare in their routes, and warnings for the user.

    The rules are keyed by host name. None means that the host's rules were removed, so that the host is open to
    everybody.
    """
    declared: dict[str, HostAccessRules | None] = {}
    warnings: list[str] = []
    targets = forward_auth_targets(after)
    for service in declaring:
        for host, route in declaring_routes(service).items():
            present = present_access_rules(before, host, [service]) or HostAccessRules()
            if not route.HasField("access_rules"):
                if present.HasField("access_rules"):
                    declared[host] = None
                if access_rules_of(before, host):
                    lost = _lost_parts(present.access_rules, route.access_rules)
                    warnings.append(f"{host} is now open to everyone: its route no longer has {lost}")
            elif is_deploy or route.access_rules != present.access_rules:
                rules = declared[host] = _admit(after, targets, service, route, present, what=what)
                if not is_deploy and route.access_rules.forward_auth == present.access_rules.forward_auth:
                    rules.forward_auth_owner = present.forward_auth_owner
                    rules.forward_auth_route_path = _forward_auth_route_path(targets, present)
                if access_rules_of(before, host) and (lost := _lost_parts(present.access_rules, route.access_rules)):
                    warnings.append(f"{host} may admit more clients now: its route no longer has {lost}")
                warnings += _password_warnings(after, route, present)
                warnings += _forward_auth_warnings(targets, host, rules, present)
    return declared, warnings


def _renewed_access_rules(
    before: StoreReader, after: StoreReader, declaring: Collection[Service], declared: AccessRulesByHost
) -> Iterator[tuple[str, HostAccessRules]]:
    """Yields the existing access rules that a request must refresh although it does not declare them, by host.

    This covers the other hosts of the same services and stacks, in two cases. The forward-auth service may only now
    have received its route, because `docker stack deploy` can create that service after the access rules. Or the
    request may declare a new version of the basic auth secret that the rules name. A host takes that new secret only if
    no route declares the host's rules any more.
    """
    routed = [service for service in declaring if service.spec.endpoint.routes]
    ids = {service.id for service in routed}
    for stack_id in {service.stack_id for service in routed if service.stack_id}:
        ids.update(service.id for service in before.find(Service, stack_id=stack_id))
    kept = {host: each for key in ids for host, each in (before.get(Service, key) or Service()).protected_hosts.items()}
    with_route = {host for key in ids for host in declaring_routes(after.get(Service, key) or Service())}
    latest = {each.access_rules.basic_auth: each.access_rules.basic_auth_id for each in declared.values() if each}
    targets = forward_auth_targets(after)
    for host in kept.keys() - declared.keys():
        renewed = deepcopy(kept[host])
        renewed.forward_auth_route_path = _forward_auth_route_path(targets, renewed)
        if host not in with_route and (secret_id := latest.get(renewed.access_rules.basic_auth)):
            renewed.access_rules.basic_auth_id = secret_id
        if renewed != kept[host]:
            yield host, renewed


def _forward_auth_route_path(targets: ForwardAuthTargets, stored: HostAccessRules) -> str:
    """Returns the up-to-date value of `forward_auth_route_path` for a host's stored access rules.

    That field is the path of the route that answers the forward-auth requests. It changes only if the same owner now
    answers them through a route with a longer path.
    """
    target = targets.find(stored.access_rules)
    if target is None or owner_key(target.service) != stored.forward_auth_owner:
        return stored.forward_auth_route_path
    return max(stored.forward_auth_route_path, target.route.path, key=len)


def _check_wildcards(before: StoreReader, after: StoreReader, hosts: Iterable[str], what: str) -> None:
    """Rejects a request that could make the proxy need too many copies of a wildcard host's routes.

    When a protected host loses its own routes, it is served by a copy of the routes of its wildcard. That happens in a
    removal or a rollback, which is never refused, so the limit is enforced in advance on the worst case.
    """
    for wildcard in sorted(set(map(wildcard_of, hosts))):
        count = _wildcard_route_copies(after, wildcard)
        if count > defaults.WILDCARD_ROUTE_COPIES and count > _wildcard_route_copies(before, wildcard):
            why = (
                f"the routes of {wildcard} times the protected hosts below it would be {count}, "
                f"and the limit is {defaults.WILDCARD_ROUTE_COPIES}"
            )
            added = protected_below(after, wildcard) - protected_below(before, wildcard)
            added |= {wildcard + path for path in _paths(after, wildcard) - _paths(before, wildcard)}
            advice = "use another domain for further hosts, or fewer paths"
            raise FailedPrecondition(what, why, advice, route=max(added))


def _check_sizes(after: StoreReader, hosts: Iterable[str], what: str) -> None:
    """Rejects a request if the access rules that nodes receive for any service on these hosts would be too large."""
    # A read-only user's dry run must not reveal anything about a secret's content.
    if current_call().caller.user_role is UserRole.READ:
        return

    @cache
    def digest_bytes(secret_id: str) -> int:
        with suppress(ValueError):
            return _DIGEST_BYTES * len(parse_passwords((after.get(Secret, secret_id) or Secret()).spec.data))
        return 0

    for service in {each.id: each for host in hosts for each in claimants(after, host)}.values():
        size = sum(
            each.ByteSize() + digest_bytes(each.access_rules.basic_auth_id) for each in service.protected_hosts.values()
        )
        if size > defaults.ACCESS_RULES_BYTES:
            subject = f"the access rules of service {name_of(service)}"
            why = f"{subject} have {size} bytes, and may have {defaults.ACCESS_RULES_BYTES}"
            raise FailedPrecondition(what, why, "protect a wildcard instead of each host, or use forward_auth")


def _paths(reader: StoreReader, host: str) -> set[str]:
    return {route.path for each in claimants(reader, host) for route in claimed_routes(each) if route.host == host}


def _wildcard_route_copies(reader: StoreReader, wildcard: str) -> int:
    paths = _paths(reader, wildcard)
    return len(paths) * len(protected_below(reader, wildcard)) if paths else 0


def _lost_parts(old: AccessRules, new: AccessRules) -> str:
    return " and ".join(
        key for key in ("allow_ips", "basic_auth", "forward_auth") if getattr(old, key) and not getattr(new, key)
    )


def _admit(
    after: StoreReader,
    targets: ForwardAuthTargets,
    service: Service,
    route: Route,
    present: HostAccessRules,
    *,
    what: str,
) -> HostAccessRules:
    """Validates the access rules of one route, and returns them in their stored form.

    The basic auth secret and the forward-auth service are checked only if they differ from the `present` rules, so that
    a running stack can always be redeployed.
    """
    rules = route.access_rules
    if _should_check_passwords(route, present):
        subject = f"service {name_of(service)}: secret {rules.basic_auth} cannot protect {route.host}"
        secret = after.get(Secret, rules.basic_auth_id) or Secret()
        if secret.spec.templated:
            raise InvalidArgument(
                what, f"{subject}: only tasks expand templates", "remove its template_driver", route=route.host
            )
        try:
            parse_passwords(secret.spec.data)
        except ValueError as error:
            raise InvalidArgument(what, f"{subject}: {error}", route=route.host) from None
    if forward_auth_host(rules) == forward_auth_host(present.access_rules):
        return bound_access_rules(targets, service, rules, present)
    routed = targets.owner(rules)
    if routed and not may_authenticate_for(routed, service):
        subject = f"the forward-auth service {rules.forward_auth}"
        why = f"{subject} belongs to another team, which would see the cookies of {route.host}"
        raise FailedPrecondition(
            what, why, "use a forward-auth service of the same team, or of the administrators", route=route.host
        )
    return bound_access_rules(targets, service, rules)


def _should_check_passwords(route: Route, present: HostAccessRules) -> bool:
    """Returns whether a route gets a new basic auth secret, about whose content the caller may be told."""
    # A read-only user's dry run must not reveal anything about a secret's content.
    is_reader = current_call().caller.user_role is UserRole.READ
    return route.access_rules.basic_auth_id not in ("", present.access_rules.basic_auth_id) and not is_reader


def _password_warnings(after: StoreReader, route: Route, present: HostAccessRules) -> Iterator[str]:
    """Yields a warning if a route's new basic auth secret, which `_admit` has accepted, has a short password."""
    if not _should_check_passwords(route, present):
        return
    secret = after.get(Secret, route.access_rules.basic_auth_id) or Secret()
    if has_short_password(parse_passwords(secret.spec.data)):
        yield (
            f"a password of {route.host} is easy to guess, because it has fewer than {SHORTEST_SAFE_PASSWORD} "
            f"characters; put a longer one into secret {route.access_rules.basic_auth}"
        )


def _forward_auth_warnings(
    targets: ForwardAuthTargets, host: str, new: HostAccessRules, present: HostAccessRules
) -> Iterator[str]:
    address = new.access_rules.forward_auth
    if not address:
        return
    if targets.owner(new.access_rules) != new.forward_auth_owner:
        yield (
            f"{host} admits nobody until {_shown(new.forward_auth_owner)} routes {address}: "
            f"if another stack is to do that, deploy it, and then {REBIND_ADVICE}"
        )
    elif (
        forward_auth_host(new.access_rules) == forward_auth_host(present.access_rules)
        and new.forward_auth_owner != present.forward_auth_owner
    ):
        owner, earlier = _shown(new.forward_auth_owner), _shown(present.forward_auth_owner)
        yield f"{owner} now controls access to {host}, instead of {earlier}"


def _unusable_forward_auth(after: StoreReader, hosts: Iterable[str]) -> Iterator[str]:
    """Yields a warning for each host whose forward-auth service has the right owner but cannot let anybody in.

    Either the proxy cannot query that service, or the host's own access rules block the service's sign-in page.
    """
    targets = forward_auth_targets(after)
    for host in hosts:
        stored = access_rules_of(after, host) or HostAccessRules()
        target = targets.find(stored.access_rules)
        if target is None or owner_key(target.service) != stored.forward_auth_owner:
            continue
        protected = next(each for each in claimants(after, host) if host in each.protected_hosts)
        if trouble := forward_auth_refusal(host, protected, target):
            yield f"{host} admits nobody, because {': '.join(trouble)}"
        elif blocks_sign_in_pages(host, stored.access_rules, target.route):
            advice = f"if users sign in there, add {target.route.path} to `public_paths`"
            yield f"{host} also protects its forward-auth service: {advice}"


def _shown(owner: str) -> str:
    return owner_name(owner) if current_call().caller.may_see(owner_team(owner)) else "a stack outside your team"


def _gap_warnings(after: StoreReader, hosts: Iterable[str]) -> Iterator[str]:
    """Yields warnings where access rules protect more or less than their owner probably expects.

    An example is a protected service that is also reachable through a published port. The routes of services that are
    being removed are ignored.
    """
    services = {each.id: each for host in hosts for each in claimants(after, host)}
    # A wildcard and the hosts that match it belong to one stack, so the stack's other services may be affected too.
    for stack_id in {each.stack_id for each in services.values() if each.stack_id and each.protected_hosts}:
        services |= {each.id: each for each in after.find(Service, stack_id=stack_id)}
    staying = sorted((each for each in services.values() if not is_leaving(each)), key=name_of)
    routed = {route.host for service in staying for route in service.spec.endpoint.routes}
    declared = {host for service in staying for host in declaring_routes(service)}
    touched = set(hosts)
    for host in sorted(host for host in routed if touched & {host, wildcard_of(host)}):
        is_protected = access_rules_of(after, host) is not None
        if is_protected and host not in declared:
            yield (
                f"{host} keeps its access rules, although no route declares them: "
                f"to change them or to open the host, add the route {host} without a path"
            )
        elif not is_protected and access_rules_of(after, wildcard_of(host)):
            yield f"{host} is open: it has a route of its own, so repeat the access rules of {wildcard_of(host)} there"
    yield from _wildcard_warnings(after, touched - routed)
    for service in staying:
        if touched & claimed_hosts(service):
            yield from _bypass_warnings(service)


def _wildcard_warnings(after: StoreReader, unrouted: Iterable[str]) -> Iterator[str]:
    """Yields a warning for each host that has lost its routes but keeps its access rules.

    This happens if a wildcard route serves the host, or will serve it once the host's own routes are gone.
    """
    for host in sorted(unrouted):
        wildcard = wildcard_of(host)
        has_own_rules = access_rules_of(after, host) not in (None, access_rules_of(after, wildcard))
        if has_own_rules and not all(map(is_leaving, claimants(after, wildcard))):
            yield (
                f"{host} keeps its access rules, because {wildcard} still serves it: "
                f"to end that, add the route {host} with the access rules of the wildcard, if any, and then remove it"
            )


def _bypass_warnings(service: Service) -> Iterator[str]:
    hosts = {route.host for route in service.spec.endpoint.routes if not route.redirect}
    protected = sorted(hosts & set(service.protected_hosts))
    if not protected:
        return
    subject = f"service {name_of(service)} is protected on {first_few(protected, _NAMED)}"
    if service.spec.endpoint.ports:
        yield f"{subject}, but not on its published ports: remove those that it does not need"
    if others := sorted(hosts.difference(protected)):
        yield f"{subject}, but open on {first_few(others, _NAMED)}: each host needs its own access rules"


def _node_warnings(reader: StoreReader, changed: list[str]) -> Iterator[str]:
    if not changed:
        return
    hosts = first_few(changed, _NAMED)
    nodes = ingress_nodes(reader)
    if away := sorted(node.description.hostname or node.id for node in nodes if node.status.state != NODE_STATE_READY):
        yield (
            f"the new access rules of {hosts} cannot reach {first_few(away, _NAMED)}: "
            "a node that is only cut off serves as before until it reconnects, so keep clients away from it"
        )

"""Finds the guards that a request declares, checks them, and warns of what stays open. `store.guards` applies them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from copy import deepcopy
from functools import cache
from typing import Final, NamedTuple

from orch_manager.state.queries import name_of
from orch_manager.state.routes import ingress_nodes
from orch_manager.store.guards import (
    Guards,
    bound_guard,
    declaring_routes,
    guard_of,
    guarded_below,
    held_hosts,
    holders,
    login_targets,
    present_guard,
    with_settled_guards,
)
from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.ingress.entrances import held_routes
from orch_model.ingress.guards import REBIND_ADVICE, login_host, may_decide_for, owner_key, owner_name, owner_team
from orch_model.ingress.logins import LoginTargets, hides_sign_in, why_not_asked
from orch_model.ingress.passwords import parse_passwords
from orch_model.ingress.syntax import wildcard_of
from orch_model.services.releases import is_leaving
from orch_proto import defaults
from orch_proto.objects_pb2 import NODE_STATE_READY, HostGuard, Secret, Service
from orch_proto.types_pb2 import Guard, Route
from orch_rpc.authorization import current_call
from orch_rpc.callers import UserRole
from orch_rpc.errors import FailedPrecondition, InvalidArgument
from orch_support.text import first_few

_NAMED: Final = 5
#: What a password adds to an `AssignedGuard`.
_DIGEST_BYTES: Final = 34


class AdmittedGuards(NamedTuple):
    """The result of `admit_guards`."""

    #: For `Transaction.declared_guards`.
    declared: Guards
    warnings: list[str]


def admit_guards(
    reader: StoreReader, written: Collection[StoreObject], declarers: Collection[str], what: str, *, is_deploy: bool
) -> AdmittedGuards:
    """Checks what a request does to guards.

    Args:
        reader: the state before the request.
        written: what it creates and updates. The services get their guards, which saves a second write.
        declarers: the names of the services whose specs the user has sent. A rollback has none.
        what: the first part of error messages.
        is_deploy: whether the specs come from a file. An update repeats what is stored, so only its changes count.

    Raises:
        OrchError: the passwords are not valid, the login service is another team's, or there are too many guards.
    """
    after = PendingState(reader)
    for item in written:
        after.set(type(item), item.id, item)
    declaring = [service for name in declarers for service in after.find(Service, name=name)]
    declared, warnings = _declarations(reader, after, declaring, what, is_deploy=is_deploy)
    declared |= dict(_renewed_guards(reader, after, declaring, declared))
    edited = {item.id: item for item in written if isinstance(item, Service)}
    originals = {service_id: reader.get(Service, service_id) for service_id in edited}
    copied_bytes = 0
    for service in with_settled_guards(after, originals, declared):
        # Each service of a host gets its guard, so a small request can ask for gigabytes.
        copied_bytes += sum(each.ByteSize() for each in service.guards.values())
        if copied_bytes > defaults.TRANSACTION_BYTES:
            why = f"the guards of all services have more than {defaults.TRANSACTION_BYTES} bytes"
            raise FailedPrecondition(what, why, "shorten allow and public, or let fewer services share a host")
        after.set(Service, service.id, service)
        if service.id in edited:
            edited[service.id].CopyFrom(service)
    touched = (*declaring, *edited.values(), *filter(None, originals.values()))
    hosts = sorted({host for service in touched for host in held_hosts(service)})
    if declarers:
        _check_wildcards(reader, after, hosts, what)
        _check_sizes(after, hosts, what)
    warnings += _unusable_logins(after, hosts)
    changed = [host for host in hosts if guard_of(after, host) not in (None, guard_of(reader, host))]
    return AdmittedGuards(declared, [*warnings, *_gap_warnings(after, hosts), *_node_warnings(reader, changed)])


def declare_guards(
    transaction: Transaction, written: Collection[Service], declarers: Collection[str], what: str
) -> list[str]:
    """Applies `admit_guards` to services that a transaction is about to write. Returns the warnings."""
    declared, warnings = admit_guards(transaction, written, declarers, what, is_deploy=False)
    transaction.declared_guards.update(declared)
    return warnings


def _declarations(
    before: StoreReader, after: StoreReader, declaring: Iterable[Service], what: str, *, is_deploy: bool
) -> tuple[dict[str, HostGuard | None], list[str]]:
    """Returns the guards that some services declare, and warnings."""
    declared: dict[str, HostGuard | None] = {}
    warnings: list[str] = []
    logins = login_targets(after)
    for service in declaring:
        for host, route in declaring_routes(service).items():
            present = present_guard(before, host, [service]) or HostGuard()
            if not route.HasField("guard"):
                if present.HasField("guard"):
                    declared[host] = None
                if guard_of(before, host):
                    lost = _lost_parts(present.guard, route.guard)
                    warnings.append(f"{host} is now open to everyone: its route no longer has {lost}")
            elif is_deploy or route.guard != present.guard:
                guard = declared[host] = _admit(after, logins, service, route, present, what=what)
                if not is_deploy and route.guard.login == present.guard.login:
                    guard.login_owner = present.login_owner
                    guard.login_route_path = _login_route_path(logins, present)
                if guard_of(before, host) and (lost := _lost_parts(present.guard, route.guard)):
                    warnings.append(f"{host} may admit more clients now: its route no longer has {lost}")
                warnings += _login_warnings(logins, host, guard, present)
    return declared, warnings


def _renewed_guards(
    before: StoreReader, after: StoreReader, declaring: Collection[Service], declared: Guards
) -> Iterator[tuple[str, HostGuard]]:
    """Yields the owner's other guards whose login has got its route, or whose secret has new content.

    `docker stack deploy` may create a login service after the guard. Only a guard without a route to declare it takes
    the passwords of a declared one.
    """
    routed = [service for service in declaring if service.spec.endpoint.routes]
    ids = {service.id for service in routed}
    for stack_id in {service.stack_id for service in routed if service.stack_id}:
        ids.update(service.id for service in before.find(Service, stack_id=stack_id))
    kept = {host: each for key in ids for host, each in (before.get(Service, key) or Service()).guards.items()}
    with_route = {host for key in ids for host in declaring_routes(after.get(Service, key) or Service())}
    latest = {each.guard.passwords: each.guard.passwords_id for each in declared.values() if each}
    logins = login_targets(after)
    for host in kept.keys() - declared.keys():
        renewed = deepcopy(kept[host])
        renewed.login_route_path = _login_route_path(logins, renewed)
        if host not in with_route and (secret_id := latest.get(renewed.guard.passwords)):
            renewed.guard.passwords_id = secret_id
        if renewed != kept[host]:
            yield host, renewed


def _login_route_path(logins: LoginTargets, stored: HostGuard) -> str:
    """Returns the path that a login is bound to, or the longer one at which its owner now answers it."""
    target = logins.find(stored.guard)
    if target is None or owner_key(target.service) != stored.login_owner:
        return stored.login_route_path
    return max(stored.login_route_path, target.route.path, key=len)


def _check_wildcards(before: StoreReader, after: StoreReader, hosts: Iterable[str], what: str) -> None:
    """Limits the routes that covered hosts could need. A removal or a rollback, which covers them, is never refused."""
    for wildcard in sorted(set(map(wildcard_of, hosts))):
        count = _covering_routes(after, wildcard)
        if count > defaults.COVERING_ROUTES and count > _covering_routes(before, wildcard):
            why = (
                f"the routes of {wildcard} times the guarded hosts below it would be {count}, "
                f"and the limit is {defaults.COVERING_ROUTES}"
            )
            added = guarded_below(after, wildcard) - guarded_below(before, wildcard)
            added |= {wildcard + path for path in _paths(after, wildcard) - _paths(before, wildcard)}
            advice = "use another domain for further hosts, or fewer paths"
            raise FailedPrecondition(what, why, advice, route=max(added))


def _check_sizes(after: StoreReader, hosts: Iterable[str], what: str) -> None:
    """Limits what the nodes get for each service of some hosts."""
    if current_call().caller.user_role is UserRole.READ:  # whose plan must not depend on a secret's content
        return

    @cache
    def digest_bytes(secret_id: str) -> int:
        with suppress(ValueError):
            return _DIGEST_BYTES * len(parse_passwords((after.get(Secret, secret_id) or Secret()).spec.data))
        return 0

    for service in {each.id: each for host in hosts for each in holders(after, host)}.values():
        size = sum(each.ByteSize() + digest_bytes(each.guard.passwords_id) for each in service.guards.values())
        if size > defaults.GUARDS_BYTES:
            why = f"the guards of service {name_of(service)} have {size} bytes, and may have {defaults.GUARDS_BYTES}"
            raise FailedPrecondition(what, why, "guard a wildcard instead of each host, or use login")


def _paths(reader: StoreReader, host: str) -> set[str]:
    return {route.path for each in holders(reader, host) for route in held_routes(each) if route.host == host}


def _covering_routes(reader: StoreReader, wildcard: str) -> int:
    paths = _paths(reader, wildcard)
    return len(paths) * len(guarded_below(reader, wildcard)) if paths else 0


def _lost_parts(old: Guard, new: Guard) -> str:
    return " and ".join(key for key in ("allow", "passwords", "login") if getattr(old, key) and not getattr(new, key))


def _admit(
    after: StoreReader, logins: LoginTargets, service: Service, route: Route, present: HostGuard, *, what: str
) -> HostGuard:
    """Checks only what is new, so that what runs can be deployed again."""
    guard = route.guard
    is_reader = current_call().caller.user_role is UserRole.READ  # whose plan must not depend on a secret's content
    if guard.passwords_id not in ("", present.guard.passwords_id) and not is_reader:
        subject = f"service {name_of(service)}: secret {guard.passwords} cannot guard {route.host}"
        secret = after.get(Secret, guard.passwords_id) or Secret()
        if secret.spec.templated:
            raise InvalidArgument(
                what, f"{subject}: only tasks expand templates", "remove its template_driver", route=route.host
            )
        try:
            parse_passwords(secret.spec.data)
        except ValueError as error:
            raise InvalidArgument(what, f"{subject}: {error}", route=route.host) from None
    if login_host(guard) == login_host(present.guard):
        return bound_guard(logins, service, guard, present)
    routed = logins.owner(guard)
    if routed and not may_decide_for(routed, service):
        why = f"the login {guard.login} belongs to another team, which would see the cookies of {route.host}"
        raise FailedPrecondition(
            what, why, "use a login service of the same team, or of the administrators", route=route.host
        )
    return bound_guard(logins, service, guard)


def _login_warnings(logins: LoginTargets, host: str, new: HostGuard, present: HostGuard) -> Iterator[str]:
    login = new.guard.login
    if not login:
        return
    if logins.owner(new.guard) != new.login_owner:
        yield (
            f"{host} admits nobody until {_shown(new.login_owner)} routes {login}: "
            f"if another stack is to do that, deploy it, and then {REBIND_ADVICE}"
        )
    elif login_host(new.guard) == login_host(present.guard) and new.login_owner != present.login_owner:
        yield f"{_shown(new.login_owner)} now decides who enters {host}, instead of {_shown(present.login_owner)}"


def _unusable_logins(after: StoreReader, hosts: Iterable[str]) -> Iterator[str]:
    """Warns of the logins that have the right owner, and still let nobody in."""
    logins = login_targets(after)
    for host in hosts:
        stored = guard_of(after, host) or HostGuard()
        target = logins.find(stored.guard)
        if target is None or owner_key(target.service) != stored.login_owner:
            continue
        guarded = next(each for each in holders(after, host) if host in each.guards)
        if trouble := why_not_asked(host, guarded, target):
            yield f"{host} admits nobody, because {': '.join(trouble)}"
        elif hides_sign_in(host, stored.guard, target.route):
            yield f"{host} also guards its login service: if users sign in there, add {target.route.path} to `public`"


def _shown(owner: str) -> str:
    return owner_name(owner) if current_call().caller.may_see(owner_team(owner)) else "a stack outside your team"


def _gap_warnings(after: StoreReader, hosts: Iterable[str]) -> Iterator[str]:
    """Warns where a guard covers more or less than its owner may think. Routes that are leaving do not count."""
    services = {each.id: each for host in hosts for each in holders(after, host)}
    # The hosts below a wildcard are in its stack.
    for stack_id in {each.stack_id for each in services.values() if each.stack_id and each.guards}:
        services |= {each.id: each for each in after.find(Service, stack_id=stack_id)}
    staying = sorted((each for each in services.values() if not is_leaving(each)), key=name_of)
    routed = {route.host for service in staying for route in service.spec.endpoint.routes}
    declared = {host for service in staying for host in declaring_routes(service)}
    touched = set(hosts)
    for host in sorted(host for host in routed if touched & {host, wildcard_of(host)}):
        is_guarded = guard_of(after, host) is not None
        if is_guarded and host not in declared:
            yield (
                f"{host} keeps its guard, although no route declares it: "
                f"to change it or to open the host, add the route {host} without a path"
            )
        elif not is_guarded and guard_of(after, wildcard_of(host)):
            yield f"{host} is open: it has a route of its own, so repeat the guard of {wildcard_of(host)} there"
    yield from _wildcard_warnings(after, touched - routed)
    for service in staying:
        if touched & held_hosts(service):
            yield from _bypass_warnings(service)


def _wildcard_warnings(after: StoreReader, unrouted: Iterable[str]) -> Iterator[str]:
    """Names the hosts that a wildcard covers, or will cover when their routes have left."""
    for host in sorted(unrouted):
        wildcard = wildcard_of(host)
        has_own_guard = guard_of(after, host) not in (None, guard_of(after, wildcard))
        if has_own_guard and not all(map(is_leaving, holders(after, wildcard))):
            yield (
                f"{host} keeps its guard, because {wildcard} still serves it: "
                f"to end that, add the route {host} with the guard of the wildcard, if any, and then remove it"
            )


def _bypass_warnings(service: Service) -> Iterator[str]:
    hosts = {route.host for route in service.spec.endpoint.routes if not route.redirect}
    guarded = sorted(hosts & set(service.guards))
    if not guarded:
        return
    subject = f"service {name_of(service)} is guarded on {first_few(guarded, _NAMED)}"
    if service.spec.endpoint.ports:
        yield f"{subject}, but not on its published ports: remove those that it does not need"
    if others := sorted(hosts.difference(guarded)):
        yield f"{subject}, but open on {first_few(others, _NAMED)}: each host needs its own guard"


def _node_warnings(reader: StoreReader, changed: list[str]) -> Iterator[str]:
    if not changed:
        return
    hosts = first_few(changed, _NAMED)
    nodes = ingress_nodes(reader)
    if away := sorted(node.description.hostname or node.id for node in nodes if node.status.state != NODE_STATE_READY):
        yield (
            f"the new guard of {hosts} cannot reach {first_few(away, _NAMED)}: "
            "a node that is only cut off serves as before until it reconnects, so keep clients away from it"
        )

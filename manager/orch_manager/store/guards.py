"""Keeps `Service.guards` the same in all services that hold a host. See docs/decisions/0103-guards.md.

The store ends every transaction with `settle_guards`. A host's guard is then the first of these that exists:

1. What a user has declared, which may be no guard. `admission.guards` finds that.
2. The guard that it had before the transaction, which may be that of its wildcard.
   For a host that nothing served, it is the one that its owner remembers; see `ended_guards`.
3. The guard in its route without a path.

So code that knows nothing about guards can close a host, but can neither open it nor change who enters.

A guarded host without a route would fall to its wildcard. Unless that has the same guard, the services of the wildcard
*cover* the host: they hold it and its guard, and nodes get their routes once more under its name.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from orch_manager.store.ended_guards import ended_guard, ended_hosts, record_ended_guards
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.ingress.entrances import held_routes, served_routes
from orch_model.ingress.guards import may_decide_for, owner_key
from orch_model.ingress.logins import LoginTargets
from orch_model.ingress.syntax import is_wildcard, wildcard_of
from orch_model.services.releases import is_leaving
from orch_proto.objects_pb2 import HostGuard, Service
from orch_proto.types_pb2 import Guard, Route

#: By host. None stands for an open host.
Guards = Mapping[str, HostGuard | None]


def held_hosts(service: Service) -> set[str]:
    """Returns the hosts of a service. One that is being removed has none: another owner may have them already."""
    return set() if service.pending_delete else _routed_hosts(service).union(service.covered_hosts)


def _routed_hosts(service: Service) -> set[str]:
    return {route.host for route in held_routes(service)}


def holders(reader: StoreReader, host: str) -> list[Service]:
    """Returns the services that hold a route of a host, or cover it."""
    covering = reader.find(Service, covered=host)
    return list({service.id: service for service in (*_route_holders(reader, host), *covering)}.values())


def _route_holders(reader: StoreReader, host: str) -> list[Service]:
    return [service for service in reader.find(Service, host=host) if not service.pending_delete]


def guarded_below(reader: StoreReader, wildcard: str) -> set[str]:
    """Returns the guarded hosts that a wildcard stands for."""
    hosts = (host for service in reader.find(Service, guarded=wildcard) for host in service.guards)
    return {host for host in hosts if wildcard_of(host) == wildcard} - {wildcard}


def guard_of(reader: StoreReader, host: str) -> HostGuard | None:
    """Returns the guard that the holders of a host have for it."""
    return _guard_among(holders(reader, host), host)


def _guard_among(services: Iterable[Service], host: str) -> HostGuard | None:
    return next((service.guards[host] for service in services if host in service.guards), None)


def present_guard(reader: StoreReader, host: str, heirs: Sequence[Service]) -> HostGuard | None:
    """Returns the guard that the owner of `heirs` has for a host or its wildcard, or had when it last served them."""
    ids = {key for service in heirs for key in (service.id, service.stack_id) if key}
    names = (host, wildcard_of(host))
    for name in names:
        if own := [each for each in holders(reader, name) if ids & {each.id, each.stack_id}]:
            return _guard_among(own, name)
    remembered = (ended_guard(reader, heir, name) for name in names for heir in heirs[:1])
    return next(filter(None, remembered), None)


def declaring_routes(service: Service) -> dict[str, Route]:
    """Returns the routes that say whether their hosts are guarded. The spec of a pruned service is out of date."""
    return (
        {} if is_leaving(service) else {route.host: route for route in service.spec.endpoint.routes if not route.path}
    )


def login_targets(reader: StoreReader) -> LoginTargets:
    """Returns where logins lead, until the state changes."""
    return LoginTargets(lambda host: holders(reader, host))


def bound_guard(logins: LoginTargets, service: Service, guard: Guard, earlier: HostGuard | None = None) -> HostGuard:
    """Returns a service's guard with the owner and the route that may answer its login."""
    if not guard.login:
        return HostGuard(guard=guard)
    bound = HostGuard(guard=guard, login_owner=owner_key(service))
    if earlier is not None and may_decide_for(earlier.login_owner, service):
        bound.login_owner = earlier.login_owner
    if earlier is not None and earlier.guard.login == guard.login:
        bound.login_route_path = earlier.login_route_path
    target = logins.find(guard)
    if target and may_decide_for(owner_key(target.service), service):
        bound.login_owner = owner_key(target.service)
        bound.login_route_path = max(bound.login_route_path, target.route.path, key=len)
    return bound


def settle_guards(transaction: Transaction) -> None:
    """Corrects the guards of the hosts that a transaction has touched."""
    originals = transaction.originals(Service)
    if not _changed(transaction, originals) and not transaction.declared_guards:
        return
    for service in with_settled_guards(transaction, originals, transaction.declared_guards):
        transaction.update(service)
    record_ended_guards(transaction, _changed(transaction, transaction.originals(Service)))


def _changed(after: StoreReader, originals: Mapping[str, Service | None]) -> dict[str, Service | None]:
    return {key: old for key, old in originals.items() if _facts(old) != _facts(after.get(Service, key))}


def with_settled_guards(
    after: StoreReader, originals: Mapping[str, Service | None], declared: Guards
) -> Iterable[Service]:
    """Returns corrected copies of the services whose guards are wrong. Each is made when the caller takes it.

    Args:
        after: the state with some writes.
        originals: the written services as they were before, by ID. None for a new one.
        declared: what a user has declared with these writes.
    """
    changed = _changed(after, originals)
    if not changed and not declared:
        return []
    before = PendingState(after)
    hosts = set(declared)
    concerned: dict[str, Service] = {}
    for service_id, old in originals.items():
        before.set(Service, service_id, old)
    for service_id, old in changed.items():
        hosts.update(old.guards if old else ())
        if new := after.get(Service, service_id):
            concerned[service_id] = new
            hosts |= held_hosts(new)
    new_owners = _new_owners(before, concerned.values())
    hosts = _with_dependent_hosts(before, after, hosts, new_owners)
    services = {host: _route_holders(after, host) for host in hosts}
    concerned |= {service.id: service for group in services.values() for service in group}
    # Once for each service, which may have hundreds of hosts.
    routes = {host: (each, route) for each in concerned.values() for host, route in declaring_routes(each).items()}
    guards = dict(declared)
    logins = login_targets(after)
    for host in hosts - declared.keys():
        heirs = services[host] or services.get(wildcard_of(host), [])
        guards[host] = _inherited(before, host, heirs, new_owners)
        if guards[host] is None and host in routes:
            service, route = routes[host]
            guards[host] = bound_guard(logins, service, route.guard) if route.HasField("guard") else None
    unserved = hosts - {route.host for service in concerned.values() for route in served_routes(service)}
    covered = {host for host in unserved if guards[host] not in (None, guards.get(wildcard_of(host)))}
    corrected = (_with_guards(concerned[service_id], guards, covered) for service_id in sorted(concerned))
    return (service for service in corrected if service != concerned[service.id])


def _new_owners(before: StoreReader, services: Iterable[Service]) -> dict[str, str]:
    """Returns the `owner_key` of each service that has joined a team or a stack, by its earlier one."""
    pairs = ((owner_key(before.get(Service, new.id) or new), owner_key(new)) for new in services)
    return {old: new for old, new in pairs if old != new}


def _with_dependent_hosts(before: StoreReader, after: StoreReader, hosts: set[str], owners: Iterable[str]) -> set[str]:
    """Adds the hosts whose logins are bound to `owners`, each host's wildcard, and the guarded hosts below that."""
    found = hosts | {
        host for owner in owners for each in after.find(Service, login_owner=owner) for host in each.guards
    }
    found |= {wildcard_of(host) for host in found if _route_holders(after, wildcard_of(host))}
    for wildcard in list(filter(is_wildcard, found)):
        found |= guarded_below(before, wildcard)
        if not holders(before, wildcard):  # it returns, and would serve the hosts whose guards have ended with it
            for service in _route_holders(after, wildcard)[:1]:
                found.update(host for host in ended_hosts(before, service) if wildcard_of(host) == wildcard)
    return found


def _facts(service: Service | None) -> object:
    """Returns all that guards depend on. Most writes change none of it."""
    if service is None:
        return None
    routes = held_routes(service)
    if not routes and not service.guards:
        return None
    roles = len(service.spec.endpoint.routes), served_routes(service), service.pending_delete, service.is_retiring
    return routes, roles, dict(service.guards), list(service.covered_hosts), owner_key(service)


def _inherited(
    before: StoreReader, host: str, services: Sequence[Service], new_owners: Mapping[str, str]
) -> HostGuard | None:
    """Returns the guard that a host had, unless the host has passed to another stack."""
    kept = present_guard(before, host, services)
    if kept is None or kept.login_owner not in new_owners:
        return kept
    # The login service has joined a team or a stack, and is still the same service.
    owner = new_owners[kept.login_owner]
    followed = HostGuard(guard=kept.guard, login_owner=owner, login_route_path=kept.login_route_path)
    return followed if may_decide_for(owner, services[0]) else kept


def _with_guards(service: Service, guards: Guards, covered: set[str]) -> Service:
    """Returns a copy with the `guards` of some hosts. `covered` has those of them that a wildcard must cover."""
    edited = copy_of(service)
    routed = set() if service.pending_delete else _routed_hosts(service)
    untouched = set(service.covered_hosts) - guards.keys()
    edited.covered_hosts[:] = sorted(host for host in covered | untouched if wildcard_of(host) in routed)
    hosts = held_hosts(edited)
    routes = {route.host: route for route in edited.spec.endpoint.routes if not route.path}
    for host in set(service.guards) - hosts:
        del edited.guards[host]
    for host in hosts & guards.keys():
        in_force = guards[host]
        if in_force is None:
            edited.guards.pop(host, None)
            continue
        edited.guards[host].CopyFrom(in_force)
        if host in routes:  # otherwise, the next edit of a restored or pruned spec would declare its old guard
            routes[host].guard.CopyFrom(in_force.guard)
    return edited

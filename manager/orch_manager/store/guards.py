"""Keeps `Service.guards` the same in all services that hold a host. See docs/decisions/0103-guards.md.

The store ends every transaction with `settle_guards`. A host's guard is then the first of these that exists:

1. What a user has declared, which may be no guard. `admission.guards` finds that.
2. The guard that it had before the transaction.
3. The guard in its route without a path.

So code that knows nothing about guards can close a host, but can neither open it nor change who enters.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.ingress.entrances import held_routes
from orch_model.ingress.guards import login_host, login_service, may_decide_for, owner_key
from orch_model.ingress.syntax import wildcard_of
from orch_model.services.releases import is_leaving
from orch_proto.objects_pb2 import HostGuard, Service
from orch_proto.types_pb2 import Guard, Route

#: By host. None stands for an open host.
Guards = Mapping[str, HostGuard | None]


def held_hosts(service: Service) -> set[str]:
    """Returns the hosts of a service. One that is being removed has none: another owner may have them already."""
    return set() if service.pending_delete else {route.host for route in held_routes(service)}


def holders(reader: StoreReader, host: str) -> list[Service]:
    """Returns the services that hold a route of a host."""
    return [service for service in reader.find(Service, host=host) if not service.pending_delete]


def guard_among(services: Iterable[Service], host: str) -> HostGuard | None:
    """Returns the guard that the holders of a host have for it."""
    return next((service.guards[host] for service in services if host in service.guards), None)


def guard_of(reader: StoreReader, host: str) -> HostGuard | None:
    """Returns the guard in force on a host."""
    return guard_among(holders(reader, host), host)


def declaring_routes(service: Service) -> dict[str, Route]:
    """Returns the routes that say whether their hosts are guarded. The spec of a pruned service is out of date."""
    return (
        {} if is_leaving(service) else {route.host: route for route in service.spec.endpoint.routes if not route.path}
    )


def routed_login_owner(reader: StoreReader, guard: Guard) -> str:
    """Returns the `owner_key` of the service that a guard's login leads to, or an empty string."""
    host = login_host(guard)
    service = login_service(guard, [*holders(reader, host), *holders(reader, wildcard_of(host))])
    return owner_key(service) if service else ""


def bound_guard(reader: StoreReader, service: Service, guard: Guard, earlier_owner: str = "") -> HostGuard:
    """Returns a service's guard with the owner who may answer its login."""
    if not guard.login:
        return HostGuard(guard=guard)
    owners = filter(None, (routed_login_owner(reader, guard), earlier_owner, owner_key(service)))
    return HostGuard(guard=guard, login_owner=next(owner for owner in owners if may_decide_for(owner, service)))


def settle_guards(transaction: Transaction) -> None:
    """Corrects the guards of the hosts that a transaction has touched."""
    for service in with_settled_guards(transaction, transaction.originals(Service), transaction.declared_guards):
        transaction.update(service)


def with_settled_guards(after: StoreReader, originals: Mapping[str, Service | None], declared: Guards) -> list[Service]:
    """Returns corrected copies of the services whose guards are wrong.

    Args:
        after: the state with some writes.
        originals: the written services as they were before, by ID. None for a new one.
        declared: what a user has declared with these writes.
    """
    before = PendingState(after)
    hosts = set(declared)
    concerned: dict[str, Service] = {}
    new_owners: dict[str, str] = {}
    for service_id, old in originals.items():
        before.set(Service, service_id, old)
        new = after.get(Service, service_id)
        if new is None or _facts(new) == _facts(old or Service()):
            continue
        concerned[service_id] = new
        hosts |= held_hosts(new)
        if old is not None and owner_key(old) != owner_key(new):
            new_owners[owner_key(old)] = owner_key(new)
    if new_owners:
        hosts.update(host for service in after.all(Service) for host in service.guards)
    services = {host: holders(after, host) for host in hosts}
    concerned |= {service.id: service for group in services.values() for service in group}
    # Once for each service, which may have hundreds of hosts.
    routes = {host: (each, route) for each in concerned.values() for host, route in declaring_routes(each).items()}
    guards = dict(declared)
    for host in hosts - declared.keys():
        guards[host] = _inherited(before, host, services[host], new_owners)
        if guards[host] is None and host in routes:
            service, route = routes[host]
            guards[host] = bound_guard(after, service, route.guard) if route.HasField("guard") else None
    corrected = (_with_guards(concerned[service_id], guards) for service_id in sorted(concerned))
    return [service for service in corrected if service != concerned[service.id]]


def _facts(service: Service) -> object:
    """Returns all that guards depend on. Most writes change none of it."""
    routes = held_routes(service)
    if not routes and not service.guards:
        return None
    declared = len(service.spec.endpoint.routes)
    return routes, declared, dict(service.guards), service.pending_delete, service.is_retiring, owner_key(service)


def _inherited(
    before: StoreReader, host: str, services: Sequence[Service], new_owners: Mapping[str, str]
) -> HostGuard | None:
    """Returns the guard that a host had, unless the host has passed to another stack."""
    ids = {key for service in services for key in (service.id, service.stack_id) if key}
    kept = guard_among((each for each in holders(before, host) if ids & {each.id, each.stack_id}), host)
    if kept is None or kept.login_owner not in new_owners:
        return kept
    # The login service has joined a team or a stack, and is still the same service.
    owner = new_owners[kept.login_owner]
    return HostGuard(guard=kept.guard, login_owner=owner) if may_decide_for(owner, services[0]) else kept


def _with_guards(service: Service, guards: Guards) -> Service:
    edited = copy_of(service)
    hosts = held_hosts(service)
    routes = declaring_routes(edited)
    for host in set(service.guards) - hosts:
        del edited.guards[host]
    for host in hosts & guards.keys():
        in_force = guards[host]
        if in_force is None:
            edited.guards.pop(host, None)
            continue
        edited.guards[host].CopyFrom(in_force)
        if host in routes:  # otherwise, the next edit of a restored spec would declare its old guard
            routes[host].guard.CopyFrom(in_force.guard)
    return edited

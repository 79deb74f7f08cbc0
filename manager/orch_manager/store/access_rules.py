"""Keeps a host's access rules (`Service.protected_hosts`) identical in all services that claim the host.

Access rules say who may use a routed host, and a host that has any is *protected*. The store ends every transaction
with `settle_access_rules`, which gives each affected host the first of these that exists:

1. What a user has declared in this transaction, which may be to have no access rules. `admission.access_rules` works
   out the declarations.
2. The access rules that the host had before the transaction, which may be those of its wildcard. If nothing served the
   host, they are the rules that its owner has on record; see `removed_access_rules`.
3. The access rules in the host's route without a path.

As a result, code that knows nothing about access rules can protect a host, but can neither make it public nor change
who may use it.

Requests for a protected host without a route of its own would fall through to the wildcard route that matches it.
Unless the wildcard has the same access rules, the wildcard's services therefore list the host in
`Service.wildcard_served_hosts` and keep its access rules, and nodes get a copy of the wildcard's routes under the
host's name. See docs/decisions/0103-access-rules.md.
"""

from collections.abc import Iterable, Mapping, Sequence

from orch_manager.store.removed_access_rules import last_access_rules, record_removed_access_rules, remembered_hosts
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.ingress.access_rules import may_authenticate_for, owner_key
from orch_model.ingress.forward_auth import ForwardAuthTargets
from orch_model.ingress.routes_and_ports import claimed_routes, served_routes
from orch_model.ingress.syntax import is_wildcard, wildcard_of
from orch_model.services.releases import is_leaving
from orch_proto.objects_pb2 import HostAccessRules, Service
from orch_proto.types_pb2 import AccessRules, Route

#: Access rules by host name. None means that the host is open to everybody.
type AccessRulesByHost = Mapping[str, HostAccessRules | None]


def claimed_hosts(service: Service) -> set[str]:
    """Returns the hosts for which a service claims a route, or which it serves through a wildcard route.

    A service that is being deleted claims no hosts, because another owner may already have taken them.
    """
    return set() if service.pending_delete else _routed_hosts(service).union(service.wildcard_served_hosts)


def _routed_hosts(service: Service) -> set[str]:
    return {route.host for route in claimed_routes(service)}


def claimants(reader: StoreReader, host: str) -> list[Service]:
    """Returns the services that claim a route of a host, or serve it through a wildcard route."""
    through_wildcard = reader.find(Service, wildcard_served=host)
    return list({service.id: service for service in (*_route_claimants(reader, host), *through_wildcard)}.values())


def _route_claimants(reader: StoreReader, host: str) -> list[Service]:
    return [service for service in reader.find(Service, host=host) if not service.pending_delete]


def protected_below(reader: StoreReader, wildcard: str) -> set[str]:
    """Returns the hosts that have access rules and match a wildcard such as `*.example.com`.

    The wildcard itself is not included.
    """
    hosts = (host for service in reader.find(Service, protected=wildcard) for host in service.protected_hosts)
    return {host for host in hosts if wildcard_of(host) == wildcard} - {wildcard}


def access_rules_of(reader: StoreReader, host: str) -> HostAccessRules | None:
    """Returns a host's current access rules, from the services that claim it, or None if it has none."""
    return _access_rules_among(claimants(reader, host), host)


def _access_rules_among(services: Iterable[Service], host: str) -> HostAccessRules | None:
    return next((service.protected_hosts[host] for service in services if host in service.protected_hosts), None)


def present_access_rules(reader: StoreReader, host: str, new_services: Sequence[Service]) -> HostAccessRules | None:
    """Returns the access rules that some services inherit for a host from their owner, or None.

    `new_services` are the services that will serve the host. Their owner is their stack, or the service itself if it
    has no stack. If the owner already claims the host or its wildcard, the result is the rules in force there.
    Otherwise it is the rules that were recorded when the owner stopped serving the host or its wildcard.
    """
    ids = {key for service in new_services for key in (service.id, service.stack_id) if key}
    names = (host, wildcard_of(host))
    for name in names:
        if own := [each for each in claimants(reader, name) if ids & {each.id, each.stack_id}]:
            return _access_rules_among(own, name)
    remembered = (last_access_rules(reader, new_service, name) for name in names for new_service in new_services[:1])
    return next(filter(None, remembered), None)


def declaring_routes(service: Service) -> dict[str, Route]:
    """Returns a service's routes without a path, by host. Only such routes declare a host's access rules.

    The result is empty for a service that is being deleted or is pending removal, because its spec is out of date.
    """
    return (
        {} if is_leaving(service) else {route.host: route for route in service.spec.endpoint.routes if not route.path}
    )


def forward_auth_targets(reader: StoreReader) -> ForwardAuthTargets:
    """Returns a lookup that resolves forward-auth addresses to the services and routes that answer them.

    The lookup caches what it reads, so it is only valid until the state changes.
    """
    return ForwardAuthTargets(lambda host: claimants(reader, host))


def bound_access_rules(
    targets: ForwardAuthTargets, service: Service, rules: AccessRules, earlier: HostAccessRules | None = None
) -> HostAccessRules:
    """Returns a service's access rules in their stored form, with the forward-auth address bound to an owner.

    The binding records which stack or service, and which route path, may answer the forward-auth requests, so that
    somebody else who later routes that address cannot decide who gets in. It names the owner of the address's current
    target if that owner is in the service's team or is the administrators. Otherwise it keeps a permitted owner from
    `earlier`, the host's previous rules, or names the service's own owner.
    """
    if not rules.forward_auth:
        return HostAccessRules(access_rules=rules)
    bound = HostAccessRules(access_rules=rules, forward_auth_owner=owner_key(service))
    if earlier is not None and may_authenticate_for(earlier.forward_auth_owner, service):
        bound.forward_auth_owner = earlier.forward_auth_owner
    if earlier is not None and earlier.access_rules.forward_auth == rules.forward_auth:
        bound.forward_auth_route_path = earlier.forward_auth_route_path
    target = targets.find(rules)
    if target and may_authenticate_for(owner_key(target.service), service):
        bound.forward_auth_owner = owner_key(target.service)
        bound.forward_auth_route_path = max(bound.forward_auth_route_path, target.route.path, key=len)
    return bound


def settle_access_rules(transaction: Transaction) -> None:
    """Updates services in a transaction so that they agree on the access rules of each affected host.

    The store calls this at the end of every transaction. It also records the access rules that were removed, in case a
    rollback restores their hosts. The module's docstring says which rules a host gets.
    """
    originals = transaction.originals(Service)
    if not _changed(transaction, originals) and not transaction.declared_access_rules:
        return
    for service in with_settled_access_rules(transaction, originals, transaction.declared_access_rules):
        transaction.update(service)
    record_removed_access_rules(transaction, _changed(transaction, transaction.originals(Service)))


def _changed(after: StoreReader, originals: Mapping[str, Service | None]) -> dict[str, Service | None]:
    return {key: old for key, old in originals.items() if _facts(old) != _facts(after.get(Service, key))}


def with_settled_access_rules(
    after: StoreReader, originals: Mapping[str, Service | None], declared: AccessRulesByHost
) -> Iterable[Service]:
    """Returns corrected copies of the services whose access rules are inconsistent after some writes.

    The copies are made lazily, as the caller iterates.

    Args:
        after: the state including the writes.
        originals: the written services as they were before, by ID. The value is None for a new service.
        declared: the access rules that a user has declared with these writes, by host.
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
        hosts.update(old.protected_hosts if old else ())
        if new := after.get(Service, service_id):
            concerned[service_id] = new
            hosts |= claimed_hosts(new)
    new_owners = _new_owners(before, concerned.values())
    hosts = _with_dependent_hosts(before, after, hosts, new_owners)
    services = {host: _route_claimants(after, host) for host in hosts}
    concerned |= {service.id: service for group in services.values() for service in group}
    # Index the declaring routes once for each service, because a service may have hundreds of hosts.
    routes = {host: (each, route) for each in concerned.values() for host, route in declaring_routes(each).items()}
    rules_by_host = dict(declared)
    targets = forward_auth_targets(after)
    for host in hosts - declared.keys():
        new_services = services[host] or services.get(wildcard_of(host), [])
        rules_by_host[host] = _inherited(before, host, new_services, new_owners)
        if rules_by_host[host] is None and host in routes:
            service, route = routes[host]
            rules_by_host[host] = (
                bound_access_rules(targets, service, route.access_rules) if route.HasField("access_rules") else None
            )
    unserved = hosts - {route.host for service in concerned.values() for route in served_routes(service)}
    on_wildcard = {host for host in unserved if rules_by_host[host] not in (None, rules_by_host.get(wildcard_of(host)))}
    corrected = (
        _with_access_rules(concerned[service_id], rules_by_host, on_wildcard) for service_id in sorted(concerned)
    )
    return (service for service in corrected if service != concerned[service.id])


def _new_owners(before: StoreReader, services: Iterable[Service]) -> dict[str, str]:
    """Maps the old `owner_key` to the new one, for each service that has just joined a team or a stack."""
    pairs = ((owner_key(before.get(Service, new.id) or new), owner_key(new)) for new in services)
    return {old: new for old, new in pairs if old != new}


def _with_dependent_hosts(before: StoreReader, after: StoreReader, hosts: set[str], owners: Iterable[str]) -> set[str]:
    """Returns `hosts` plus the other hosts whose access rules may have to change with them.

    It adds the hosts of services whose forward auth is bound to one of `owners`, then the routed wildcard of each host,
    and then the protected hosts that those wildcards match.
    """
    found = hosts | {
        host
        for owner in owners
        for each in after.find(Service, forward_auth_owner=owner)
        for host in each.protected_hosts
    }
    found |= {wildcard_of(host) for host in found if _route_claimants(after, wildcard_of(host))}
    for wildcard in list(filter(is_wildcard, found)):
        found |= protected_below(before, wildcard)
        # A wildcard that returns also serves the hosts whose access rules were removed with it.
        if not claimants(before, wildcard):
            for service in _route_claimants(after, wildcard)[:1]:
                found.update(host for host in remembered_hosts(before, service) if wildcard_of(host) == wildcard)
    return found


def _facts(service: Service | None) -> object:
    """Returns a comparable summary of everything in a service that access rules depend on.

    Most writes leave the summary unchanged, so their access rules need not be recomputed.
    """
    if service is None:
        return None
    routes = claimed_routes(service)
    if not routes and not service.protected_hosts:
        return None
    roles = (
        len(service.spec.endpoint.routes),
        served_routes(service),
        service.pending_delete,
        service.is_pending_removal,
    )
    return routes, roles, dict(service.protected_hosts), list(service.wildcard_served_hosts), owner_key(service)


def _inherited(
    before: StoreReader, host: str, services: Sequence[Service], new_owners: Mapping[str, str]
) -> HostAccessRules | None:
    """Returns the access rules that a host keeps from before the transaction, or None if it keeps none.

    `services` are the services that now claim the host. Nothing is kept if the host has passed to another stack.
    """
    kept = present_access_rules(before, host, services)
    if kept is None or kept.forward_auth_owner not in new_owners:
        return kept
    # The forward-auth service has joined a team or a stack but is still the same service, so the binding follows it.
    owner = new_owners[kept.forward_auth_owner]
    followed = HostAccessRules(
        access_rules=kept.access_rules, forward_auth_owner=owner, forward_auth_route_path=kept.forward_auth_route_path
    )
    return followed if may_authenticate_for(owner, services[0]) else kept


def _with_access_rules(service: Service, rules_by_host: AccessRulesByHost, on_wildcard: set[str]) -> Service:
    """Returns a copy of a service that has the given access rules for the hosts that it claims.

    `on_wildcard` holds the protected hosts that have no route of their own, and that the services of their wildcard
    must therefore serve.
    """
    edited = copy_of(service)
    routed = set() if service.pending_delete else _routed_hosts(service)
    untouched = set(service.wildcard_served_hosts) - rules_by_host.keys()
    edited.wildcard_served_hosts[:] = sorted(host for host in on_wildcard | untouched if wildcard_of(host) in routed)
    hosts = claimed_hosts(edited)
    routes = {route.host: route for route in edited.spec.endpoint.routes if not route.path}
    for host in set(service.protected_hosts) - hosts:
        del edited.protected_hosts[host]
    for host in hosts & rules_by_host.keys():
        in_force = rules_by_host[host]
        if in_force is None:
            edited.protected_hosts.pop(host, None)
            continue
        edited.protected_hosts[host].CopyFrom(in_force)
        # Update the route too. Otherwise the next edit of a restored or pruned spec would declare its old access rules.
        if host in routes:
            routes[host].access_rules.CopyFrom(in_force.access_rules)
    return edited

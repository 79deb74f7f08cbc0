"""Keeps `Service.protected_hosts` the same in all services that claim a host. See docs/decisions/0103-access-rules.md.

The store ends every transaction with `settle_access_rules`. A host then has the first of these that exists:

1. What a user has declared, which may be no access rules. `admission.access_rules` finds that.
2. The access rules that it had before the transaction, which may be those of its wildcard.
   For a host that nothing served, they are those that its owner remembers; see `removed_access_rules`.
3. The access rules in its route without a path.

So code that knows nothing about access rules can close a host, but can neither open it nor change who enters.

A protected host without a route would fall to its wildcard. Unless that has the same access rules, the
wildcard's services list the host in `Service.wildcard_served_hosts` and keep its access rules, and nodes get the
wildcard's routes once more under the host's name.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from orch_manager.store.removed_access_rules import last_access_rules, record_removed_access_rules, remembered_hosts
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.ingress.access_rules import may_decide_for, owner_key
from orch_model.ingress.forward_auth import ForwardAuthTargets
from orch_model.ingress.routes_and_ports import claimed_routes, served_routes
from orch_model.ingress.syntax import is_wildcard, wildcard_of
from orch_model.services.releases import is_leaving
from orch_proto.objects_pb2 import HostAccessRules, Service
from orch_proto.types_pb2 import AccessRules, Route

#: By host. None stands for an open host.
AccessRulesByHost = Mapping[str, HostAccessRules | None]


def claimed_hosts(service: Service) -> set[str]:
    """Returns the hosts of a service. One that is being removed has none: another owner may have them already."""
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
    """Returns the protected hosts that a wildcard stands for."""
    hosts = (host for service in reader.find(Service, protected=wildcard) for host in service.protected_hosts)
    return {host for host in hosts if wildcard_of(host) == wildcard} - {wildcard}


def access_rules_of(reader: StoreReader, host: str) -> HostAccessRules | None:
    """Returns the access rules that the claimants of a host have for it."""
    return _access_rules_among(claimants(reader, host), host)


def _access_rules_among(services: Iterable[Service], host: str) -> HostAccessRules | None:
    return next((service.protected_hosts[host] for service in services if host in service.protected_hosts), None)


def present_access_rules(reader: StoreReader, host: str, heirs: Sequence[Service]) -> HostAccessRules | None:
    """Returns the rules that the owner of `heirs` has for a host or its wildcard, or had when it last served them."""
    ids = {key for service in heirs for key in (service.id, service.stack_id) if key}
    names = (host, wildcard_of(host))
    for name in names:
        if own := [each for each in claimants(reader, name) if ids & {each.id, each.stack_id}]:
            return _access_rules_among(own, name)
    remembered = (last_access_rules(reader, heir, name) for name in names for heir in heirs[:1])
    return next(filter(None, remembered), None)


def declaring_routes(service: Service) -> dict[str, Route]:
    """Returns the routes that say whether their hosts are protected. The spec of a pruned service is out of date."""
    return (
        {} if is_leaving(service) else {route.host: route for route in service.spec.endpoint.routes if not route.path}
    )


def forward_auth_targets(reader: StoreReader) -> ForwardAuthTargets:
    """Returns where forward-auth addresses lead, until the state changes."""
    return ForwardAuthTargets(lambda host: claimants(reader, host))


def bound_access_rules(
    targets: ForwardAuthTargets, service: Service, rules: AccessRules, earlier: HostAccessRules | None = None
) -> HostAccessRules:
    """Returns a service's access rules with the owner and the route that may answer their forward-auth address."""
    if not rules.forward_auth:
        return HostAccessRules(access_rules=rules)
    bound = HostAccessRules(access_rules=rules, forward_auth_owner=owner_key(service))
    if earlier is not None and may_decide_for(earlier.forward_auth_owner, service):
        bound.forward_auth_owner = earlier.forward_auth_owner
    if earlier is not None and earlier.access_rules.forward_auth == rules.forward_auth:
        bound.forward_auth_route_path = earlier.forward_auth_route_path
    target = targets.find(rules)
    if target and may_decide_for(owner_key(target.service), service):
        bound.forward_auth_owner = owner_key(target.service)
        bound.forward_auth_route_path = max(bound.forward_auth_route_path, target.route.path, key=len)
    return bound


def settle_access_rules(transaction: Transaction) -> None:
    """Corrects the access rules of the hosts that a transaction has touched."""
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
    """Returns corrected copies of the services whose access rules are wrong. Each is made when the caller takes it.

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
        hosts.update(old.protected_hosts if old else ())
        if new := after.get(Service, service_id):
            concerned[service_id] = new
            hosts |= claimed_hosts(new)
    new_owners = _new_owners(before, concerned.values())
    hosts = _with_dependent_hosts(before, after, hosts, new_owners)
    services = {host: _route_claimants(after, host) for host in hosts}
    concerned |= {service.id: service for group in services.values() for service in group}
    # Once for each service, which may have hundreds of hosts.
    routes = {host: (each, route) for each in concerned.values() for host, route in declaring_routes(each).items()}
    rules_by_host = dict(declared)
    targets = forward_auth_targets(after)
    for host in hosts - declared.keys():
        heirs = services[host] or services.get(wildcard_of(host), [])
        rules_by_host[host] = _inherited(before, host, heirs, new_owners)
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
    """Returns the `owner_key` of each service that has joined a team or a stack, by its earlier one."""
    pairs = ((owner_key(before.get(Service, new.id) or new), owner_key(new)) for new in services)
    return {old: new for old, new in pairs if old != new}


def _with_dependent_hosts(before: StoreReader, after: StoreReader, hosts: set[str], owners: Iterable[str]) -> set[str]:
    """Adds the hosts whose forward auth is bound to `owners`, their wildcards, and the protected hosts below those."""
    found = hosts | {
        host
        for owner in owners
        for each in after.find(Service, forward_auth_owner=owner)
        for host in each.protected_hosts
    }
    found |= {wildcard_of(host) for host in found if _route_claimants(after, wildcard_of(host))}
    for wildcard in list(filter(is_wildcard, found)):
        found |= protected_below(before, wildcard)
        if not claimants(
            before, wildcard
        ):  # it returns, and would serve the hosts whose access rules were removed with it
            for service in _route_claimants(after, wildcard)[:1]:
                found.update(host for host in remembered_hosts(before, service) if wildcard_of(host) == wildcard)
    return found


def _facts(service: Service | None) -> object:
    """Returns all that access rules depend on. Most writes change none of it."""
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
    """Returns the access rules that a host had, unless the host has passed to another stack."""
    kept = present_access_rules(before, host, services)
    if kept is None or kept.forward_auth_owner not in new_owners:
        return kept
    # The forward-auth service has joined a team or a stack, and is still the same service.
    owner = new_owners[kept.forward_auth_owner]
    followed = HostAccessRules(
        access_rules=kept.access_rules, forward_auth_owner=owner, forward_auth_route_path=kept.forward_auth_route_path
    )
    return followed if may_decide_for(owner, services[0]) else kept


def _with_access_rules(service: Service, rules_by_host: AccessRulesByHost, on_wildcard: set[str]) -> Service:
    """Returns a copy with the access rules of some hosts. `on_wildcard` has those that a wildcard route must serve."""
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
        if host in routes:  # otherwise, the next edit of a restored or pruned spec would declare its old access rules
            routes[host].access_rules.CopyFrom(in_force.access_rules)
    return edited

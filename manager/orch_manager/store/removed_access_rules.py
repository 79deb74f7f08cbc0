"""Records a host's removed access rules for as long as a rollback could bring the host back.

A restored host then gets its access rules back, instead of being open to everybody. The record is stored on the host's
owner, which is the service's stack, or the service itself if it has no stack.
"""

from collections.abc import Iterable, Mapping
from copy import deepcopy

from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.ingress.routes_and_ports import claimed_routes
from orch_model.ingress.syntax import wildcard_of
from orch_proto.objects_pb2 import HostAccessRules, RemovedAccessRules, Secret, Service, Stack


def _owner(reader: StoreReader, service: Service) -> Stack | Service | None:
    return reader.get(Stack, service.stack_id) if service.stack_id else reader.get(Service, service.id)


def remembered_hosts(reader: StoreReader, service: Service) -> set[str]:
    """Returns the hosts whose removed access rules are on record with a service's stack, or the service."""
    return set((_owner(reader, service) or Service()).removed_access_rules)


def last_access_rules(
    reader: StoreReader, service: Service, host: str, *, even_replaced: bool = False
) -> HostAccessRules | None:
    """Returns the removed access rules that a service's owner has on record for a host, or None.

    The owner is the service's stack, or the service itself. If the host has since been served without these rules
    (`RemovedAccessRules.is_replaced`), they are only returned with `even_replaced`. The reference to the basic auth
    secret is cleared if that secret is gone or the service may not use it.
    """
    removed = (_owner(reader, service) or Service()).removed_access_rules.get(host)
    if removed is None or (removed.is_replaced and not even_replaced):
        return None
    last = deepcopy(removed.last)
    secret = reader.get(Secret, last.access_rules.basic_auth_id)
    # The owner may have joined a team since the rules were recorded.
    if secret is None or service.team not in ("", secret.team):
        last.access_rules.basic_auth_id = ""
    return last


def record_removed_access_rules(transaction: Transaction, changed: Mapping[str, Service | None]) -> None:
    """Updates the record of removed access rules on each stack or service that a transaction affects.

    It adds the hosts that have lost their access rules, and drops the hosts that are protected again or that no
    rollback can restore. Call it after the transaction's access rules have been settled.

    Args:
        transaction: contains the services as they are now.
        changed: the services whose routes or access rules have changed, as they were before, by ID. The value is None
            for a new service.
    """
    owners: dict[str, Stack | Service] = {}
    earlier: dict[str, dict[str, HostAccessRules]] = {}
    for service_id, old in changed.items():
        service = transaction.get(Service, service_id) or old
        if service and (owner := _owner(transaction, service)) and not owner.pending_delete:
            owners[owner.id] = owner
            earlier.setdefault(owner.id, {}).update(old.protected_hosts if old else {})
    for owner in owners.values():
        if not earlier[owner.id] and not owner.removed_access_rules:
            continue
        record = _record(transaction, owner, earlier[owner.id])
        if record != dict(owner.removed_access_rules):
            edited = copy_of(owner)
            edited.ClearField("removed_access_rules")
            for host, removed in record.items():
                edited.removed_access_rules[host].CopyFrom(removed)
            transaction.update(edited)


def _record(
    reader: StoreReader, owner: Stack | Service, earlier: Mapping[str, HostAccessRules]
) -> dict[str, RemovedAccessRules]:
    members = reader.find(Service, stack_id=owner.id) if isinstance(owner, Stack) else [owner]
    services = [service for service in members if not service.pending_delete]
    protected = {host for service in services for host in service.protected_hosts}
    record = {**owner.removed_access_rules, **{host: RemovedAccessRules(last=rules) for host, rules in earlier.items()}}
    if record.keys() <= protected:
        return {}
    claimed = {route.host for service in services for route in claimed_routes(service)}
    restorable = _restorable_hosts(owner, services)
    kept = {}
    for host in record.keys() - protected:
        is_replaced = record[host].is_replaced or host in claimed or wildcard_of(host) in claimed
        if host in restorable or (not is_replaced and wildcard_of(host) in restorable):
            kept[host] = RemovedAccessRules(last=record[host].last, is_replaced=is_replaced)
    return kept


def _restorable_hosts(owner: Stack | Service, services: Iterable[Service]) -> set[str]:
    specs = [service.previous.spec for service in services]
    if isinstance(owner, Stack):
        specs += (spec for release in (owner.current, *owner.history) for spec in release.spec.services)
    return {route.host for spec in specs for route in spec.endpoint.routes}

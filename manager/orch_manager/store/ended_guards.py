"""Remembers the guards that have ended, for as long as a rollback could bring their hosts back.

The record is on the owner of the host: the stack, or a service that has none.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from copy import deepcopy

from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.ingress.entrances import held_routes
from orch_model.ingress.syntax import wildcard_of
from orch_proto.objects_pb2 import EndedGuard, HostGuard, Secret, Service, Stack


def _owner(reader: StoreReader, service: Service) -> Stack | Service | None:
    return reader.get(Stack, service.stack_id) if service.stack_id else reader.get(Service, service.id)


def ended_hosts(reader: StoreReader, service: Service) -> set[str]:
    """Returns the hosts whose guards a service's owner remembers."""
    return set((_owner(reader, service) or Service()).ended_guards)


def ended_guard(reader: StoreReader, service: Service, host: str, *, even_replaced: bool = False) -> HostGuard | None:
    """Returns the guard that a host last had with a service's owner. See `EndedGuard.is_replaced`."""
    ended = (_owner(reader, service) or Service()).ended_guards.get(host)
    if ended is None or (ended.is_replaced and not even_replaced):
        return None
    last = deepcopy(ended.last)
    secret = reader.get(Secret, last.guard.passwords_id)
    if secret is None or service.team not in ("", secret.team):  # the owner may have joined a team since
        last.guard.passwords_id = ""
    return last


def record_ended_guards(transaction: Transaction, changed: Mapping[str, Service | None]) -> None:
    """Updates the records after a transaction's guards have been settled.

    Args:
        transaction: has the services as they are now.
        changed: the services whose routes or guards have changed, as they were before, by ID. None for a new one.
    """
    owners: dict[str, Stack | Service] = {}
    earlier: dict[str, dict[str, HostGuard]] = {}
    for service_id, old in changed.items():
        service = transaction.get(Service, service_id) or old
        if service and (owner := _owner(transaction, service)) and not owner.pending_delete:
            owners[owner.id] = owner
            earlier.setdefault(owner.id, {}).update(old.guards if old else {})
    for owner in owners.values():
        if not earlier[owner.id] and not owner.ended_guards:
            continue
        record = _record(transaction, owner, earlier[owner.id])
        if record != dict(owner.ended_guards):
            edited = copy_of(owner)
            edited.ClearField("ended_guards")
            for host, ended in record.items():
                edited.ended_guards[host].CopyFrom(ended)
            transaction.update(edited)


def _record(reader: StoreReader, owner: Stack | Service, earlier: Mapping[str, HostGuard]) -> dict[str, EndedGuard]:
    members = reader.find(Service, stack_id=owner.id) if isinstance(owner, Stack) else [owner]
    services = [service for service in members if not service.pending_delete]
    guarded = {host for service in services for host in service.guards}
    record = {**owner.ended_guards, **{host: EndedGuard(last=guard) for host, guard in earlier.items()}}
    if record.keys() <= guarded:
        return {}
    held = {route.host for service in services for route in held_routes(service)}
    restorable = _restorable_hosts(owner, services)
    kept = {}
    for host in record.keys() - guarded:
        is_replaced = record[host].is_replaced or host in held or wildcard_of(host) in held
        if host in restorable or (not is_replaced and wildcard_of(host) in restorable):
            kept[host] = EndedGuard(last=record[host].last, is_replaced=is_replaced)
    return kept


def _restorable_hosts(owner: Stack | Service, services: Iterable[Service]) -> set[str]:
    specs = [service.previous.spec for service in services]
    if isinstance(owner, Stack):
        specs += (spec for release in (owner.current, *owner.history) for spec in release.spec.services)
    return {route.host for spec in specs for route in spec.endpoint.routes}

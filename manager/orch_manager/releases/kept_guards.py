"""Fits the routes that a rollback restores to the guards in force.

The store would keep the guards anyway, but admission, plans and the history must see what will be stored.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from orch_manager.store.guards import guard_among, holders
from orch_manager.store.tables import StoreReader
from orch_model.ingress.syntax import is_wildcard, route_name, wildcard_of
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import Route


def keep_guards(reader: StoreReader, present: Sequence[Service], restored: Sequence[ServiceSpec]) -> list[Route]:
    """Edits the specs that replace some services of one owner. Returns the routes that have got a guard."""
    _keep_hosts_below_wildcards(reader, present, restored)
    owner_ids = {service.stack_id or service.id for service in present}
    guarded = []
    for route in _routes_without_path(restored):
        own = (each for each in holders(reader, route.host) if (each.stack_id or each.id) in owner_ids)
        if in_force := guard_among(own, route.host):
            route.guard.CopyFrom(in_force.guard)
            guarded.append(route)
    return guarded


def _keep_hosts_below_wildcards(
    reader: StoreReader, present: Sequence[Service], restored: Sequence[ServiceSpec]
) -> None:
    """Repeats a wildcard's routes for each guarded host that it would otherwise serve without that guard."""
    wildcards = [(spec, route) for spec in restored for route in spec.endpoint.routes if is_wildcard(route.host)]
    if not wildcards:
        return
    replaced = {service.id for service in present}
    names = {route_name(route) for spec in restored for route in spec.endpoint.routes}
    for host in sorted({host for service in present for host in service.guards}):
        others = (each for each in holders(reader, host) if each.id not in replaced and not each.is_retiring)
        taken = names | {route_name(route) for each in others for route in each.spec.endpoint.routes}
        if host in taken:
            continue
        for spec, route in wildcards:
            if route.host == wildcard_of(host) and not route.redirect and host + route.path not in taken:
                spec.endpoint.routes.append(route)
                spec.endpoint.routes[-1].host = host


def kept_guard_warnings(earlier: Iterable[ServiceSpec], restored: Iterable[ServiceSpec]) -> list[str]:
    """Names the hosts whose guards `keep_guards` has replaced."""
    old = {route.host: route.guard for route in _routes_without_path(earlier)}
    hosts = sorted(route.host for route in _routes_without_path(restored) if route.guard != old.get(route.host))
    return [f"{host} keeps its present guard: a rollback does not change who may enter" for host in hosts]


def _routes_without_path(specs: Iterable[ServiceSpec]) -> list[Route]:
    return [route for spec in specs for route in spec.endpoint.routes if not route.path]

"""Fits the routes that a rollback restores to the guards in force.

The store would keep the guards anyway, but admission, plans and the history must see what will be stored.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from orch_manager.store.guards import present_guard
from orch_manager.store.tables import StoreReader
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import Route


def keep_guards(reader: StoreReader, present: Sequence[Service], restored: Sequence[ServiceSpec]) -> list[Route]:
    """Edits the specs that replace some services of one owner. Returns the routes that have got a guard."""
    guarded = []
    for route in _routes_without_path(restored):
        if in_force := present_guard(reader, route.host, present):
            route.guard.CopyFrom(in_force.guard)
            guarded.append(route)
    return guarded


def kept_guard_warnings(earlier: Iterable[ServiceSpec], restored: Iterable[ServiceSpec]) -> list[str]:
    """Names the hosts whose guards `keep_guards` has replaced."""
    old = {route.host: route.guard for route in _routes_without_path(earlier)}
    hosts = sorted(route.host for route in _routes_without_path(restored) if route.guard != old.get(route.host))
    return [f"{host} keeps its present guard: a rollback does not change who may enter" for host in hosts]


def _routes_without_path(specs: Iterable[ServiceSpec]) -> list[Route]:
    return [route for spec in specs for route in spec.endpoint.routes if not route.path]

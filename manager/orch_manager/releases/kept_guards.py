"""Writes the latest guards into the routes that a rollback restores.

A host stays open only if both its latest and its restored route are. Admission, plans and the history see the result.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from orch_manager.store.ended_guards import ended_guard
from orch_manager.store.guards import present_guard
from orch_manager.store.tables import StoreReader
from orch_proto.objects_pb2 import Service, Stack
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import Route


def keep_guards(reader: StoreReader, owner: Service | Stack, restored: Sequence[ServiceSpec]) -> list[Route]:
    """Edits the specs that a service or a stack returns to. Returns the routes that have got a guard."""
    heir = Service(stack_id=owner.id, team=owner.team) if isinstance(owner, Stack) else owner
    guarded = []
    for route in _routes_without_path(restored):
        latest = present_guard(reader, route.host, [heir])
        if latest is None and route.HasField("guard"):
            latest = ended_guard(reader, heir, route.host, even_replaced=True)
        if latest is not None:
            route.guard.CopyFrom(latest.guard)
            guarded.append(route)
    return guarded


def kept_guard_warnings(earlier: Iterable[ServiceSpec], restored: Iterable[ServiceSpec]) -> list[str]:
    """Names the hosts whose guards `keep_guards` has replaced."""
    old = {route.host: route.guard for route in _routes_without_path(earlier)}
    hosts = sorted(route.host for route in _routes_without_path(restored) if route.guard != old.get(route.host))
    return [f"{host} keeps its latest guard: a rollback does not change who may enter" for host in hosts]


def _routes_without_path(specs: Iterable[ServiceSpec]) -> list[Route]:
    return [route for spec in specs for route in spec.endpoint.routes if not route.path]

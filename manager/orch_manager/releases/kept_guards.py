"""Decides the guards of the hosts that a rollback restores.

A host has its latest guard: the one in force, or else the last that its stack declared. It stays open only if both its
latest and its restored declaration are. Admission, plans and the history see the result.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from copy import deepcopy

from orch_manager.store.guards import bound_guard, declaring_routes, held_hosts, holders, present_guard
from orch_manager.store.tables import StoreReader
from orch_proto.objects_pb2 import HostGuard, Secret, Service, Stack
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import Guard, Route


def keep_guards(reader: StoreReader, owner: Service | Stack, restored: Sequence[ServiceSpec]) -> list[Route]:
    """Edits the specs that a service or a stack returns to. Returns the routes that have got a guard."""
    guarded = []
    if isinstance(owner, Stack):
        present, stack_id = list(reader.find(Service, stack_id=owner.id)), owner.id
    else:
        present, stack_id = [owner], owner.stack_id
    declarations = _declarations(reader, stack_id)
    for route in _routes_without_path(restored):
        if in_force := present_guard(reader, route.host, present):
            route.guard.CopyFrom(in_force.guard)
            guarded.append(route)
        elif ended := _ended_guard(reader, owner.team, route, declarations[route.host]):
            route.guard.CopyFrom(ended)
            guarded.append(route)
    return guarded


def guards_of_returning_paths(
    before: StoreReader, after: StoreReader, restored: Iterable[Service]
) -> Iterator[tuple[str, HostGuard]]:
    """Yields the guard of each host that returns without the route into which `keep_guards` would write it."""
    for service in restored:
        for host in held_hosts(service):
            if holders(before, host) or present_guard(before, host, [service]):
                continue
            if any(host in declaring_routes(each) for each in holders(after, host)):
                continue
            declarations = _declarations(before, service.stack_id)[host]
            if ended := _ended_guard(before, service.team, Route(host=host), declarations):
                yield host, bound_guard(after, service, ended)


def _declarations(reader: StoreReader, stack_id: str) -> defaultdict[str, list[Route]]:
    """Returns the routes without a path in the versions of a stack, by host and with the newest first."""
    found = defaultdict(list)
    if stack := reader.get(Stack, stack_id):
        for version in (stack.current, *stack.history):
            for route in _routes_without_path(version.spec.services):
                found[route.host].append(route)
    return found


def _ended_guard(reader: StoreReader, team: str, restored: Route, declarations: Sequence[Route]) -> Guard | None:
    """Returns the guard for a host that has none in force."""
    if not restored.HasField("guard"):
        declarations = declarations[:1]
    last = next((route.guard for route in declarations if route.HasField("guard")), None)
    if last is None:
        return None
    guard = deepcopy(last)
    secret = reader.get(Secret, guard.passwords_id)
    if secret and team not in ("", secret.team):  # the stack has joined a team since
        guard.passwords_id = ""
    return guard


def kept_guard_warnings(earlier: Iterable[ServiceSpec], restored: Iterable[ServiceSpec]) -> list[str]:
    """Names the hosts whose guards `keep_guards` has replaced."""
    old = {route.host: route.guard for route in _routes_without_path(earlier)}
    hosts = sorted(route.host for route in _routes_without_path(restored) if route.guard != old.get(route.host))
    return [f"{host} keeps its latest guard: a rollback does not change who may enter" for host in hosts]


def _routes_without_path(specs: Iterable[ServiceSpec]) -> list[Route]:
    return [route for spec in specs for route in spec.endpoint.routes if not route.path]

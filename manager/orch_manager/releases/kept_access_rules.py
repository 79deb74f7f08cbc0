"""Writes the latest access rules into the routes that a rollback restores.

A rollback must neither make a protected host public nor bring back an old password. A host is therefore public after a
rollback only if neither its latest route nor its restored route has access rules. The restored specs themselves are
edited, so that admission, plans and the stack's history all see the rules that will apply.
"""

from collections.abc import Iterable, Sequence

from orch_manager.store.access_rules import present_access_rules
from orch_manager.store.removed_access_rules import last_access_rules
from orch_manager.store.tables import StoreReader
from orch_proto.objects_pb2 import Service, Stack
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import Route


def keep_access_rules(reader: StoreReader, owner: Service | Stack, restored: Sequence[ServiceSpec]) -> list[Route]:
    """Puts the latest access rules into the specs that a rollback restores. Returns the routes that received rules."""
    heir = Service(stack_id=owner.id, team=owner.team) if isinstance(owner, Stack) else owner
    protected = []
    for route in _routes_without_path(restored):
        latest = present_access_rules(reader, route.host, [heir])
        if latest is None and route.HasField("access_rules"):
            latest = last_access_rules(reader, heir, route.host, even_replaced=True)
        if latest is not None:
            route.access_rules.CopyFrom(latest.access_rules)
            protected.append(route)
    return protected


def kept_access_rule_warnings(earlier: Iterable[ServiceSpec], restored: Iterable[ServiceSpec]) -> list[str]:
    """Returns a warning for each host whose access rules `keep_access_rules` has replaced."""
    old = {route.host: route.access_rules for route in _routes_without_path(earlier)}
    hosts = sorted(route.host for route in _routes_without_path(restored) if route.access_rules != old.get(route.host))
    return [f"{host} keeps its latest access rules: a rollback does not change who may enter" for host in hosts]


def _routes_without_path(specs: Iterable[ServiceSpec]) -> list[Route]:
    return [route for spec in specs for route in spec.endpoint.routes if not route.path]

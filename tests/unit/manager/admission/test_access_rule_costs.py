"""Every transaction settles access rules, so that must read no more in a large cluster than in a small one."""

from copy import deepcopy
from typing import Any

from orch_manager.admission.routes import _Load, _totals
from orch_manager.store.access_rules import with_settled_access_rules
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState
from orch_proto.objects_pb2 import Service


class _CountingState(PendingState):
    searches = results = 0

    def find(self, kind: Any, **keys: object) -> list[Any]:
        found = super().find(kind, **keys)
        self.searches += 1
        self.results += len(found)
        return found


def _protected(name: str) -> Service:
    service = Service(id=name, spec={"annotations": {"name": name}})
    route = service.spec.endpoint.routes.add(host=f"{name}.x.test", access_rules={"forward_auth": "auth.x.test/verify"})
    service.protected_hosts[route.host].access_rules.CopyFrom(route.access_rules)
    return service


def _cost(old: Service | None, new: Service, others: int) -> tuple[int, int]:
    state = _CountingState(State())
    for service in (new, *(_protected(f"s{number}") for number in range(others))):
        state.set(Service, service.id, service)
    with_settled_access_rules(state, {new.id: old}, {})
    return state.searches, state.results


def test_a_write_that_changes_no_route_searches_nothing() -> None:
    """Whether or not the service has routes."""
    assert _cost(None, Service(id="a"), 5) == _cost(_protected("a"), _protected("a"), 5) == (0, 0)


def test_other_access_rules_in_the_domain_are_not_read() -> None:
    """A service is created, joins a team, or is removed."""
    service = _protected("a")
    moved, removed = deepcopy(service), deepcopy(service)
    moved.team, removed.pending_delete = "shop", True
    for old, new in ((None, service), (service, moved), (service, removed)):
        assert _cost(old, new, 1) == _cost(old, new, 5)


def test_the_routes_of_covered_hosts_are_counted_without_listing_them() -> None:
    """A team's request is counted before any limit applies, so a list could take all the leader's memory."""
    hashes = 0

    class CountedPath(str):
        __slots__ = ()

        def __hash__(self) -> int:
            nonlocal hashes
            hashes += 1
            return super().__hash__()

    wildcard = _Load({("*.x.test", CountedPath(f"/{n}")) for n in range(100)}, 2, {"*.x.test": 0}, {})
    below = _Load({("h0.x.test", ""), ("h0.x.test", "/0")}, 1, {f"h{n}.x.test": 1 for n in range(100)}, {})
    assert _totals([wildcard, below]) == (101, 101 * 100 + 1, 2 * 101 * 100 + 2, 100, 0)
    assert hashes < 1000

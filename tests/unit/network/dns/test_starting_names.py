"""Members of a quorum find each other before they are healthy, while balanced names wait."""

from __future__ import annotations

import socket

import pytest
from msgspec.structs import replace

from orch_network.datapath.balancing import LoadBalancer
from orch_network.datapath.rules.sets import ROUTER_BACKENDS
from orch_network.dns import zone
from orch_network.protocol import Endpoint, Service

VIP, OLD, NEW = "10.0.1.2", "10.0.1.5", "10.0.1.6"
STARTING = Service("id", "shop_db", ("db",), VIP, starting=(Endpoint("new", 1, NEW, ("shop_db.1.new", "db-1")),))


def zone_of(service: Service) -> zone.Zone:
    records = zone.Zone("net")
    records.put(service)
    return records


def resolve(service: Service, name: str) -> list[str] | None:
    found = zone.lookup([zone_of(service)], name)
    return None if found is None else [socket.inet_ntoa(address) for address in found.ipv4]


def backends(service: Service) -> set[str]:
    _, elements = LoadBalancer().put_services([service], [])[ROUTER_BACKENDS]
    return set(map(socket.inet_ntoa, elements.values()))


@pytest.mark.parametrize("name", ["1.db", "1.shop_db", "1.db.net", "db-1", "shop_db.1.new"])
def test_own_names_resolve_at_once(name: str) -> None:
    """Slot names, task names and host names need no health check."""
    assert resolve(STARTING, name) == [NEW]
    assert zone_of(STARTING).reverse(socket.inet_aton(NEW)) == ("1.shop_db.net",)


def test_balanced_names_wait() -> None:
    """No client of the service is sent to a task that is not healthy."""
    assert resolve(replace(STARTING, vip=""), "db") == []
    assert zone.srv_targets([zone_of(STARTING)], "_80._tcp.db") == ()
    assert not backends(STARTING)


def test_peers_find_each_other_before_any_is_ready() -> None:
    """A clustered program may look up ``tasks.db`` before it listens. Once a task is ready, only ready ones count."""
    assert resolve(STARTING, "tasks.db") == [NEW]
    assert resolve(replace(STARTING, endpoints=(Endpoint("old", 2, OLD),)), "tasks.db") == [OLD]


def test_a_healthy_task_keeps_the_names_that_it_shares() -> None:
    """During a start-first update, the slot's names lead to the task that serves."""
    both = replace(STARTING, endpoints=(Endpoint("old", 1, OLD, ("db-1",)),))
    assert resolve(both, "1.db") == resolve(both, "db-1") == [OLD]
    assert resolve(both, "shop_db.1.new") == [NEW]


def test_a_hostname_that_is_the_services_name_leads_to_the_task() -> None:
    """The name keeps its VIP, which falls back on starting tasks only while none is healthy."""
    named = replace(STARTING, starting=(Endpoint("new", 1, NEW, ("DB",)),))
    assert (resolve(named, "db"), backends(named)) == ([VIP], {NEW})
    assert resolve(replace(named, vip=""), "db") == [NEW]
    assert backends(replace(named, endpoints=(Endpoint("old", 1, OLD, ("db",)),))) == {OLD}


def test_an_empty_slot_is_not_looked_up_outside() -> None:
    """The answer is local and empty. A guest cannot use that to hide a public name."""
    assert resolve(STARTING, "2.db") == []
    assert resolve(Service("id", "com", stack_id="other", guest=True), "163.com") is None

"""Members of a quorum find each other before they are healthy, and a service's name prefers healthy tasks."""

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


def resolve(service: Service, name: str, asking: str = "") -> list[str] | None:
    found = zone.lookup([zone_of(service)], name, task_id=asking)
    return None if found is None else [socket.inet_ntoa(address) for address in found.ipv4]


def backends(service: Service) -> set[str]:
    _, elements = LoadBalancer().put_services([service], [])[ROUTER_BACKENDS]
    return set(map(socket.inet_ntoa, elements.values()))


@pytest.mark.parametrize("name", ["1.db", "1.shop_db", "1.db.net", "db-1", "shop_db.1.new"])
def test_own_names_resolve_at_once(name: str) -> None:
    """Slot names, task names and host names need no health check."""
    assert resolve(STARTING, name) == [NEW]
    assert zone_of(STARTING).reverse(socket.inet_aton(NEW)) == ("1.shop_db.net",)


def test_a_service_is_reachable_while_none_of_its_tasks_is_healthy() -> None:
    """A task may become healthy only after another service has connected to it, as it can under Compose."""
    assert (resolve(STARTING, "db"), backends(STARTING)) == ([VIP], {NEW})
    assert resolve(replace(STARTING, vip=""), "db") == [NEW]
    assert zone.srv_targets([zone_of(STARTING)], "_80._tcp.db") == ()


def test_a_starting_task_gets_no_clients_while_another_is_healthy() -> None:
    """An update or a new replica sends no client to a task that is not ready."""
    both = replace(STARTING, endpoints=(Endpoint("old", 1, OLD),))
    assert backends(both) == {OLD}
    assert resolve(replace(both, vip=""), "db") == [OLD]


def test_peers_find_each_other_before_any_is_ready() -> None:
    """A clustered program may look up ``tasks.db`` before it listens. Once a task is ready, only ready ones count."""
    assert resolve(STARTING, "tasks.db") == [NEW]
    assert resolve(replace(STARTING, endpoints=(Endpoint("old", 2, OLD),)), "tasks.db") == [OLD]


def test_a_healthy_task_keeps_the_names_that_it_shares() -> None:
    """During a start-first update, the slot's names lead to the task that serves."""
    both = replace(STARTING, endpoints=(Endpoint("old", 1, OLD, ("db-1",)),))
    assert resolve(both, "1.db") == resolve(both, "db-1") == [OLD]
    assert resolve(both, "shop_db.1.new") == [NEW]


def test_a_hostname_that_is_the_services_name_keeps_the_vip() -> None:
    """Clients that resolve the name only once must not be tied to one task."""
    assert resolve(replace(STARTING, starting=(Endpoint("new", 1, NEW, ("DB",)),)), "db") == [VIP]


@pytest.mark.parametrize("name", ["db", "shop_db", "db.net"])
def test_the_only_replica_resolves_its_service_to_itself(name: str) -> None:
    """A server can bind to its name, and a health check that uses the name does not test the previous release."""
    both = replace(STARTING, endpoints=(Endpoint("old", 1, OLD),))
    assert resolve(both, name, asking="new") == [NEW]
    assert resolve(both, name, asking="old") == [OLD]
    assert resolve(both, name, asking="client") == [VIP]


@pytest.mark.parametrize(("own_slot", "other_slot"), [(1, 2), (0, 0)])
def test_one_of_several_replicas_finds_the_others(own_slot: int, other_slot: int) -> None:
    """A member that joins its peers by the service's name must not start a cluster of its own."""
    tasks = {"starting": (Endpoint("new", own_slot, NEW),), "endpoints": (Endpoint("old", other_slot, OLD),)}
    assert resolve(replace(STARTING, **tasks), "db", asking="new") == [VIP]


def test_an_empty_slot_is_not_looked_up_outside() -> None:
    """The answer is local and empty. A guest cannot use that to hide a public name."""
    assert resolve(STARTING, "2.db") == []
    assert resolve(Service("id", "com", stack_id="other", guest=True), "163.com") is None

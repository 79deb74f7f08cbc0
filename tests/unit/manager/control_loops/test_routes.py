"""Automatic subnets avoid the routes of all nodes, and the doctor names overlaps that arise later."""

from ipaddress import ip_network
from typing import cast

import pytest

from orch_manager.ipam.addresses import AllocationError
from orch_manager.ipam.planning import additional_pool, automatic_subnet
from orch_manager.store.tables import State, StoreReader
from orch_manager.store.transaction import PendingState
from orch_model.network.host_routes import summarize
from orch_model.status.diagnosis import subnet_clashes
from orch_proto import defaults
from orch_proto.objects_pb2 import Cluster, Network, Node, NodeDescription
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER


def cluster_with(pool: str, *routes: str, role: int = 0) -> StoreReader:
    """Returns a cluster with one node per route."""
    reader, cluster = PendingState(State()), Cluster(id="cluster")
    cluster.spec.network.address_pools.append(pool)
    reader.set(Cluster, cluster.id, cluster)
    for number, route in enumerate(routes, 1):
        reader.set(Node, f"n{number}", Node(id=f"n{number}", role=role, description=NodeDescription(routes=[route])))
    return cast("StoreReader", reader)


@pytest.mark.parametrize(
    ("pool", "routes", "expected"),
    [
        ("10.0.0.0/8", ["10.0.0.0/16", "10.1.0.7/32"], "10.1.1.0/24"),
        ("10.0.0.0/8", ["10.0.0.0/8", "172.16.0.0/16"], "172.17.0.0/24"),
        ("10.0.0.0/8", ["0.0.0.0/1", "nonsense", "fd00::/48"], "10.0.0.0/24"),
        ("fd00::/48", ["fd00::/56", "fc00::/7", "10.0.0.0/8"], "fd00:0:0:100::/64"),
    ],
)
def test_subnets_avoid_routes(pool: str, routes: list[str], expected: str) -> None:
    """The first subnet that no node has a route to is chosen, from a fallback pool if the default one is covered."""
    assert str(automatic_subnet(cluster_with(pool, *routes), ip_network(pool).version, [])) == expected


def test_a_covered_pool_names_the_route() -> None:
    """A manager's route can block a custom pool. The error says which route on which node is in the way."""
    state = cluster_with("10.9.0.0/16", "10.0.0.0/8", role=NODE_ROLE_MANAGER)
    with pytest.raises(AllocationError, match=r"10.0.0.0/8 on node n1"):
        automatic_subnet(state, 4, [])


@pytest.mark.parametrize("pool", ["10.9.0.0/16", "fd00::/48"])
def test_a_worker_cannot_block_a_custom_pool(pool: str) -> None:
    """A worker's route that covers the whole pool is ignored."""
    assert automatic_subnet(cluster_with(pool, pool), ip_network(pool).version, []).overlaps(ip_network(pool))


def test_a_worker_cannot_hide_the_routes_of_others() -> None:
    """The routes of the other workers still count when one worker covers the pool."""
    state = cluster_with("10.9.0.0/16", "10.9.0.0/24", "10.9.0.0/16", "10.9.1.0/24", "11.0.0.0/8")
    assert str(automatic_subnet(state, 4, [])) == "10.9.2.0/24"


def test_growth_takes_what_is_left() -> None:
    """An added subnet avoids routes too, and is smaller if no large block is free."""
    network = Network()
    network.ipam.pools.add(subnet="10.8.0.0/24")
    pool = additional_pool(cluster_with("10.9.0.0/23", "10.9.0.0/24"), network)
    assert pool is not None
    assert pool.subnet == "10.9.1.0/24"
    assert additional_pool(cluster_with("10.9.0.0/23", "10.9.0.0/23", role=NODE_ROLE_MANAGER), network) is None


def test_many_routes_are_summarized() -> None:
    """A large routing table is reported in bounded size, and every route stays covered."""
    routes = [ip_network((0x0A000000 + 512 * number, 24)) for number in range(defaults.NODE_ROUTES + 9)]
    summary = [ip_network(text) for text in summarize(routes)]
    assert len(summary) <= defaults.NODE_ROUTES
    assert all(any(route.network_address in item for item in summary) for route in routes)


def test_the_doctor_names_clashes() -> None:
    """A finding names the network, subnet, route and nodes. A macvlan network is meant to overlap."""
    nodes = cluster_with("10.0.0.0/8", "10.0.0.0/16", "10.1.0.0/16", "fd00::/48").all(Node)
    network = Network()
    network.spec.annotations.name = "front"
    for subnet in ("10.0.3.0/24", "fd00::/64"):
        network.ipam.pools.add(subnet=subnet)
    assert [(item.names, item.summary) for item in subnet_clashes([network], nodes)] == [
        (("n1",), "subnet 10.0.3.0/24 of network front overlaps the route to 10.0.0.0/16"),
        (("n3",), "subnet fd00::/64 of network front overlaps the route to fd00::/48"),
    ]
    network.spec.driver = "macvlan"
    assert not subnet_clashes([network], nodes)


def test_workers_cannot_block_all_default_pools() -> None:
    """If routes cover everything, the last fallback pool is used, and only the routes of managers count."""
    reader = cluster_with("10.0.0.0/8", "10.0.0.0/8", "172.0.0.0/8", "192.0.0.0/8", "198.0.0.0/8")
    manager = Node(id="m", role=NODE_ROLE_MANAGER, description=NodeDescription(routes=["198.18.0.0/16"]))
    cast("PendingState", reader).set(Node, manager.id, manager)
    assert str(automatic_subnet(reader, 4, [])) == "198.19.0.0/24"

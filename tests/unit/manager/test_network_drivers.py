"""Which nodes can hold a network, what its driver takes, and that this is known before anything is written."""

from __future__ import annotations

from typing import Any

import pytest

from orch_manager.control import validation
from orch_manager.control_loops.allocator.addresses import AllocationError, SubnetAllocations
from orch_manager.control_loops.allocator.planning import SubnetPlan, check_attachments
from orch_manager.control_loops.scheduler.filters import Requirements, first_rejection
from orch_manager.control_loops.scheduler.nodes import NodeInfo
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState
from orch_model.network.features import missing_feature_reason, required_features
from orch_model.node_policy import Policy
from orch_proto.objects_pb2 import Network, Node, NodeState, Task
from orch_proto.specs_pb2 import NetworkSpec, NodeAvailability, ServiceSpec
from orch_proto.types_pb2 import IpamPool


def lan(parent: str = "eth0", driver: str = "macvlan", subnet: str = "192.0.2.0/24", **options: str) -> NetworkSpec:
    spec = NetworkSpec(driver=driver)
    spec.annotations.name = "lan"
    spec.driver_options.update({"parent": parent, **options} if parent else options)
    if subnet:
        spec.ipam.pools.add(subnet=subnet)
    return spec


def encrypted() -> NetworkSpec:
    spec = NetworkSpec(encrypted=True)
    spec.annotations.name = "safe"
    return spec


@pytest.fixture
def cluster() -> Any:
    """One node with eth0 and macvlan, at 192.0.2.5; one with neither. An overlay reads as a store does."""
    reader = PendingState(State())
    for name, features in (("a", ["macvlan", "link:eth0"]), ("b", [])):
        node = Node(id=name)
        node.description.features.extend(features)
        node.status.address = f"192.0.2.{5 if features else 6}"
        reader.set(Node, name, node)
    return reader


def test_a_vlan_needs_the_interface_below_it() -> None:
    """A node with eth0 has eth0.10 if its kernel makes VLANs; an interface that is there needs nothing more."""
    needs = required_features(lan("eth0.10"))
    assert needs == ("macvlan", "link:eth0.10")
    assert not missing_feature_reason(needs, ["macvlan", "vlan", "link:eth0"])
    assert not missing_feature_reason(needs, ["macvlan", "link:eth0.10"])
    assert missing_feature_reason(needs, ["macvlan", "link:eth0"]) == "no interface eth0.10"
    assert missing_feature_reason(needs, ["macvlan", "vlan", "link:eth1"]) == "no interface eth0.10"
    assert missing_feature_reason(needs, ["vlan", "link:eth0"]) == "kernel has no macvlan"
    assert required_features(NetworkSpec()) == ()


@pytest.mark.parametrize(
    ("spec", "why"),
    [
        (lan("eth7"), r"no node supports network lan \(no interface eth7 on 1 node; kernel has no macvlan on 1 node\)"),
        (lan(driver="ipvlan"), r"kernel has no ipvlan on 2 nodes"),
        (encrypted(), r"no node supports network safe \(kernel has no wireguard on 2 nodes\)"),
    ],
)
def test_a_network_that_no_node_can_hold(cluster: Any, spec: NetworkSpec, why: str) -> None:
    """It is refused with the reason of every node."""
    with pytest.raises(AllocationError, match=why):
        SubnetPlan(cluster).take(spec)


def test_a_service_goes_where_its_networks_can_be(cluster: Any) -> None:
    """The scheduler passes over nodes that lack something, and says what."""
    task = Task()
    task.networks.add(needs=required_features(lan()))
    responses = []
    for node in cluster.all(Node):
        node.spec.availability = NodeAvailability.NODE_AVAILABILITY_ACTIVE
        node.status.state = NodeState.NODE_STATE_READY
        info = NodeInfo(node)
        assert first_rejection(Requirements.from_task(task), info) == ("policy", "macvlan not allowed")
        info.policy = Policy.of(["macvlan"])
        responses.append(first_rejection(Requirements.from_task(task), info))
    assert sorted(responses) == [("", ""), ("network", "kernel has no macvlan")]


def test_networks_that_no_node_holds_together(cluster: Any) -> None:
    """Each of a service's networks may have a node, and the service none."""
    for name, spec in (("lan", lan()), ("safe", encrypted())):
        cluster.set(Network, name, Network(id=name, spec=spec))
    cluster.get(Node, "b").description.features.append("wireguard")
    service = ServiceSpec()
    service.task.networks.add(target="lan")
    check_attachments(cluster, service, {})
    service.task.networks.add(target="safe")
    with pytest.raises(AllocationError, match="no node supports its networks"):
        check_attachments(cluster, service, {})


def test_ports_are_not_published_through_a_wire(cluster: Any) -> None:
    """Tasks there answer at addresses of their own; with an overlay beside it there is a way."""
    cluster.set(Network, "lan", Network(id="lan", spec=lan()))
    cluster.set(Network, "front", Network(id="front"))
    service = ServiceSpec()
    service.endpoint.ports.add(target_port=80, published_port=80)
    service.task.networks.add(target="lan")
    with pytest.raises(AllocationError, match="cannot be published through network lan"):
        check_attachments(cluster, service, {})
    service.task.networks.add(target="front")
    check_attachments(cluster, service, {})


def test_nodes_keep_their_addresses_on_a_shared_subnet(cluster: Any) -> None:
    """A subnet that nodes are in may be a macvlan network's; their own addresses are never given to tasks."""
    SubnetPlan(cluster).take(lan())
    cluster.set(Network, "lan", Network(id="lan", spec=lan()))
    service = ServiceSpec()
    service.task.networks.add(target="lan", ipv4_address="192.0.2.5")
    with pytest.raises(AllocationError, match="belongs to a node"):
        check_attachments(cluster, service, {})
    book = SubnetAllocations(IpamPool(subnet="192.0.2.0/29", gateway="192.0.2.1"))
    book.reserve(["192.0.2.5", "198.51.100.1"])
    assert [book.allocate(name) for name in "abcd"] == ["192.0.2.2", "192.0.2.3", "192.0.2.4", "192.0.2.6"]


@pytest.mark.parametrize(
    ("spec", "why"),
    [
        (lan(driver="weave"), "driver 'weave' is not known"),
        (lan(""), "needs the option parent"),
        (lan("a b"), "is not a valid interface name"),
        (lan(subnet=""), "needs the IPv4 subnet of its parent interface"),
        (lan(macvlan_mode="fast"), "bridge, private, vepa, passthru are possible"),
        (lan(driver="ipvlan", ipvlan_mode="l3"), "l2 are possible"),
        (lan(driver="overlay"), "overlay networks have mtu, encrypted"),
        (NetworkSpec(driver="bridge", encrypted=True), "a bridge network cannot be encrypted"),
        (NetworkSpec(mtu=500), "mtu 500: the range is 576 to 65535 bytes"),
        (NetworkSpec(mtu=1279, enable_ipv6=True), "mtu 1279: 1280 to 65535 bytes with IPv6"),
    ],
)
def test_what_drivers_do_not_take(spec: NetworkSpec, why: str) -> None:
    """Unknown drivers, options and values are refused by name, with those that there are."""
    spec.annotations.name = "lan"
    (problem,) = validation.network(spec)
    assert why in problem


def test_names_that_are_taken_for_ever() -> None:
    """`host`, `none` and `bridge` are there without being made."""
    spec = NetworkSpec()
    for name in ("host", "none", "bridge"):
        spec.annotations.name = name
        assert ["predefined network" in problem for problem in validation.network(spec)] == [True]

"""Node support and driver options of networks are checked before anything is written."""

from typing import Any

import pytest

from orch_manager.admission import validation
from orch_manager.ipam.addresses import AllocationError, SubnetAllocations
from orch_manager.ipam.planning import SubnetPlan, check_attachments
from orch_manager.scheduling.filters import Requirements, first_rejection
from orch_manager.scheduling.nodes import NodeInfo
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState
from orch_model.ingress.rules import mismatches
from orch_model.network.features import missing_feature_reason, required_features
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
    """Returns two nodes: one at 192.0.2.5 with eth0 and macvlan, and one with neither."""
    reader = PendingState(State())
    for name, features in (("a", ["macvlan", "link:eth0"]), ("b", [])):
        node = Node(id=name)
        node.description.features.extend(features)
        node.status.address = f"192.0.2.{5 if features else 6}"
        reader.set(Node, name, node)
    return reader


def test_vlan_needs_parent_interface() -> None:
    """eth0.10 needs eth0 and VLAN support in the kernel, unless the interface already exists."""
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
def test_unsupported_network_is_rejected(cluster: Any, spec: NetworkSpec, why: str) -> None:
    """The error gives the reason for every node."""
    with pytest.raises(AllocationError, match=why):
        SubnetPlan(cluster).take(spec)


def test_scheduler_requires_network_support(cluster: Any) -> None:
    """The scheduler skips nodes that lack a network feature, and names the feature."""
    task = Task()
    task.networks.add(needs=required_features(lan()))
    responses = []
    for node in cluster.all(Node):
        node.spec.availability = NodeAvailability.NODE_AVAILABILITY_ACTIVE
        node.status.state = NodeState.NODE_STATE_READY
        info = NodeInfo(node)
        responses.append(first_rejection(Requirements.from_task(task), info))
        node.description.denied_privileges.append("macvlan")
        assert first_rejection(Requirements.from_task(task), info) == ("policy", "macvlan not allowed")
    assert sorted(responses) == [("", ""), ("network", "kernel has no macvlan")]


def test_one_node_must_support_all_networks(cluster: Any) -> None:
    """A service is rejected if no single node supports all of its networks."""
    for name, spec in (("lan", lan()), ("safe", encrypted())):
        cluster.set(Network, name, Network(id=name, spec=spec))
    cluster.get(Node, "b").description.features.append("wireguard")
    service = ServiceSpec()
    service.task.networks.add(target="lan")
    check_attachments(cluster, service, {})
    service.task.networks.add(target="safe")
    with pytest.raises(AllocationError, match="no node supports its networks"):
        check_attachments(cluster, service, {})


def test_direct_network_cannot_publish_ports(cluster: Any) -> None:
    """A service on a macvlan network can publish ports only if it also has an overlay network."""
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
    """A macvlan network may share the nodes' subnet, but their addresses are never allocated to tasks."""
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
        (lan(driver="weave"), "unknown driver 'weave'"),
        (lan(""), "needs the option parent"),
        (lan("a b"), "is not a valid interface name"),
        (lan(subnet=""), "needs the IPv4 subnet of its parent interface"),
        (lan(macvlan_mode="fast"), "one of bridge, private, vepa, passthru"),
        (lan(driver="ipvlan", ipvlan_mode="l3"), "one of l2"),
        (lan(driver="overlay"), "overlay networks support mtu, encrypted"),
        (NetworkSpec(driver="bridge", encrypted=True), "a bridge network cannot be encrypted"),
        (NetworkSpec(mtu=1279, enable_ipv6=True), "mtu is 1279, but must be at least 1280 with IPv6"),
    ],
)
def test_invalid_driver_settings(spec: NetworkSpec, why: str) -> None:
    """Errors for unknown drivers, options and values list the valid choices."""
    spec.annotations.name = "lan"
    (problem,) = validation.network(spec)
    assert why in problem


def test_predefined_names_are_reserved() -> None:
    """Users cannot create networks named `host`, `none` or `bridge`."""
    spec = NetworkSpec()
    for name in ("host", "none", "bridge"):
        spec.annotations.name = name
        assert ["predefined network" in problem for problem in validation.network(spec)] == [True]


@pytest.mark.parametrize("driver", ["macvlan", "bridge"])
def test_routes_need_a_network_that_every_node_can_enter(cluster: Any, driver: str) -> None:
    """A redirect needs none, and one overlay network is enough."""
    spec = lan()
    spec.driver = driver
    cluster.set(Network, "lan", Network(id="lan", spec=spec))
    cluster.set(Network, "front", Network(id="front"))
    service = ServiceSpec()
    service.task.networks.add(target="lan")
    service.endpoint.routes.add(host="www.example.com", redirect="example.com")
    check_attachments(cluster, service, {})
    service.endpoint.routes.add(host="example.com", port=80)
    with pytest.raises(AllocationError, match=f"routes cannot reach its tasks through {driver} network lan"):
        check_attachments(cluster, service, {})
    service.task.networks.add(target="front")
    check_attachments(cluster, service, {})


@pytest.mark.parametrize("mode", ["host", "none"])
def test_routes_need_a_network(mode: str) -> None:
    """Tasks without a network of their own cannot have routes."""
    service = ServiceSpec()
    service.task.container.namespaces.network = mode
    service.endpoint.routes.add(host="example.com", port=80)
    assert f"network_mode {mode}" in dict(mismatches(service))["routes"]

"""Unavailable subnets and static addresses are detected before anything is written."""

from collections.abc import Callable

import pytest

from orch_manager.ipam.addresses import AllocationError
from orch_manager.ipam.planning import SubnetPlan, check_attachments
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState
from orch_proto.objects_pb2 import Cluster, Network, Node, Service
from orch_proto.specs_pb2 import NetworkSpec, ServiceSpec
from orch_proto.types_pb2 import PortProtocol


def network(name: str, subnet: str = "", gateway: str = "") -> NetworkSpec:
    spec = NetworkSpec()
    spec.annotations.name = name
    if subnet:
        spec.ipam.pools.add(subnet=subnet, gateway=gateway)
    return spec


@pytest.fixture
def cluster() -> PendingState:
    """Returns a two-subnet pool that `front` uses, `back` with a custom subnet, and a node at 192.168.7.5."""
    reader = PendingState(State())
    settings = Cluster(id="cluster")
    settings.spec.network.address_pools.append("10.9.0.0/23")
    reader.set(Cluster, settings.id, settings)
    front = Network(id="front-id", spec=network("front"))
    front.ipam.pools.add(subnet="10.9.0.0/24", gateway="10.9.0.1")
    reader.set(Network, front.id, front)
    back = Network(id="back-id", spec=network("back", "10.5.0.0/24", "10.5.0.254"))
    reader.set(Network, back.id, back)
    node = Node(id="n1")
    node.status.address = "192.168.7.5"
    reader.set(Node, node.id, node)
    database = Service(id="db-id", spec=service("db", "back-id", "10.5.0.7"))
    database.endpoint.virtual_ips.add(network_id="back-id", address="10.5.0.2/24")
    reader.set(Service, database.id, database)
    return reader


def service(name: str, target: str, address: str, replicas: int = 1) -> ServiceSpec:
    spec = ServiceSpec()
    spec.annotations.name = name
    spec.mode.replicated.replicas = replicas
    spec.task.networks.add(target=target, ipv4_address=address)
    return spec


@pytest.mark.parametrize(
    ("subnet", "why"),
    [
        ("10.9.0.128/25", r"overlaps 10.9.0.0/24 of network front"),
        ("10.0.0.0/8", "overlaps"),
        ("10.5.0.0/24", "overlaps 10.5.0.0/24 of network back"),
        ("192.168.7.0/24", "covers 192.168.7.5, the address of a node"),
        ("10.7.0.0/30", "prefix length of 30"),
    ],
)
def test_unavailable_subnets(cluster: PendingState, subnet: str, why: str) -> None:
    """Each error names the conflict."""
    with pytest.raises(AllocationError, match=why):
        SubnetPlan(cluster).take(network("new", subnet))  # type: ignore[arg-type]  # an overlay reads as a store does


def test_networks_in_one_plan_conflict(cluster: PendingState) -> None:
    """Networks in the same plan cannot overlap or exceed the pool."""
    plan = SubnetPlan(cluster)  # type: ignore[arg-type]  # as above
    plan.take(network("one", "10.6.0.0/24"))
    with pytest.raises(AllocationError, match=r"overlaps 10.6.0.0/24 of network one"):
        plan.take(network("two", "10.6.0.0/25"))
    plan.take(network("three"))
    with pytest.raises(AllocationError, match=r"no free subnet of /24 in 10.9.0.0/23"):
        plan.take(network("four"))


def test_removed_network_frees_its_subnet(cluster: PendingState) -> None:
    """A stack can be redeployed while its old networks are still being removed."""
    going = Network(id="going", spec=network("going", "10.6.0.0/24"), pending_delete=True)
    cluster.set(Network, going.id, going)
    SubnetPlan(cluster).take(network("new", "10.6.0.0/24"))  # type: ignore[arg-type]  # as above


def test_both_families_are_planned(cluster: PendingState) -> None:
    """Overlapping subnets, out-of-range addresses and unreachable ports are also detected for IPv6."""
    dual = network("dual", "fd00:5::/64")
    dual.enable_ipv6 = True
    plan = SubnetPlan(cluster)  # type: ignore[arg-type]  # as above
    plan.take(dual)
    twin = network("twin", "fd00:5::/72")
    twin.enable_ipv6 = twin.disable_ipv4 = True
    with pytest.raises(AllocationError, match="overlaps fd00:5::/64 of network dual"):
        plan.take(twin)
    web = service("web", "dual-id", "")
    for address, reason in (("fd00:6::9", "is not in fd00:5::/64"), ("fd00:5::1", "is reserved on")):
        web.task.networks[0].ipv6_address = address
        with pytest.raises(AllocationError, match=reason):
            check_attachments(cluster, web, {"dual-id": dual})  # type: ignore[arg-type]  # as above
    web.task.networks[0].ipv6_address = "fd00:5::9"
    port = web.endpoint.ports.add(target_port=80, published_port=80, host_ip="::1")
    check_attachments(cluster, web, {"dual-id": dual})  # type: ignore[arg-type]  # as above
    dual.enable_ipv6 = False
    web.task.networks[0].ipv6_address = ""
    check_attachments(cluster, web, {"dual-id": dual})  # type: ignore[arg-type]  # as above
    port.protocol = PortProtocol.PORT_PROTOCOL_UDP
    with pytest.raises(AllocationError, match=r"cannot be published at ::1: .* has no IPv6"):
        check_attachments(cluster, web, {"dual-id": dual})  # type: ignore[arg-type]  # as above


@pytest.mark.parametrize(
    ("spec", "why"),
    [
        (lambda: service("web", "back-id", "10.6.0.9"), "is not in 10.5.0.0/24 of network back"),
        (lambda: service("web", "back-id", "10.5.0.254"), "is reserved on"),
        (lambda: service("web", "back-id", "10.5.0.0"), "is reserved on"),
        (lambda: service("web", "back-id", "10.5.0.2"), "is the virtual address of service db"),
        (lambda: service("web", "back-id", "10.5.0.7"), "is the fixed address of service db"),
        (lambda: service("web", "back-id", "10.5.0.9", replicas=2), "is for one task, but the service has 2 replicas"),
        (lambda: service("web", "front-id", "10.9.0.9"), "needs a subnet on network front"),
    ],
)
def test_unavailable_static_addresses(cluster: PendingState, spec: Callable[[], ServiceSpec], why: str) -> None:
    """An address is rejected if it is outside the subnet, in use, or shared by several tasks."""
    with pytest.raises(AllocationError, match=why):
        check_attachments(cluster, spec(), {})  # type: ignore[arg-type]  # as above


def test_available_static_addresses(cluster: PendingState) -> None:
    """An address is accepted if it is free, already the service's, or on a network in the same plan."""
    check_attachments(cluster, service("web", "back-id", "10.5.0.9"), {})  # type: ignore[arg-type]  # as above
    check_attachments(cluster, service("db", "back-id", "10.5.0.7"), {}, "db-id")  # type: ignore[arg-type]  # as above
    new = {"new-id": network("new", "10.6.0.0/24")}
    check_attachments(cluster, service("web", "new-id", "10.6.0.9"), new)  # type: ignore[arg-type]  # as above

"""Services without networks share the ingress network, which exists only while they do."""

import asyncio

import pytest

from orch_proto.objects_pb2 import Network, Service, Task
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from orch_rpc.errors import FailedPrecondition, InvalidArgument
from support.followers import describe
from support.simulation.cluster import service, stack
from support.simulation.shop_harness import Cluster, deployed
from support.simulation.virtual_time import run


def bare(name: str, replicas: int = 1, *, mode: str = "", port: int = 0) -> ServiceSpec:
    spec = service(name, replicas)
    del spec.task.networks[:]
    spec.task.container.namespaces.network = mode
    if port:
        spec.endpoint.ports.add(target_port=80, published_port=port)
    return spec


def names(cluster: Cluster) -> list[str]:
    return sorted(network.spec.annotations.name for network in cluster.store.all(Network))


@pytest.mark.parametrize("count", [2, pytest.param(260, marks=pytest.mark.long)])
def test_services_without_networks_share_one_that_grows(count: int) -> None:
    """Every task gets an address, the specs stay as written, and other nodes hear only of published services."""

    async def scenario() -> None:
        services = [bare("web", port=8080), bare("many", count), bare("own", mode="private")]
        async with deployed(StackSpec(name="shop", services=[*services, bare("none", mode="none")])) as cluster:
            (ingress,) = cluster.store.all(Network)
            tasks = cluster.store.all(Task)
            assert len({task.networks[0].addresses[0] for task in tasks if task.networks}) == count + 2
            assert {task.service_name for task in tasks if not task.networks} == {"shop_none"}
            for item in cluster.store.all(Service):
                assert not item.spec.task.networks
                assert not item.endpoint.virtual_ips
                described = describe(cluster.store, item)
                assert [on.network_id for on in described.networks] == [ingress.id] * (item == cluster.web)
            assert describe(cluster.store, cluster.web).ingress_network_id == ingress.id

    run(scenario())


def test_the_network_ends_with_its_last_service_and_returns_with_a_new_id() -> None:
    """A node that missed the removal cannot mistake the new network for the old one."""

    async def scenario() -> None:
        async with deployed(stack(bare("web"))) as cluster:
            (first,) = cluster.store.find(Network, name="ingress")
            await cluster.remove("shop")
            await asyncio.sleep(15)
            assert names(cluster) == []
            await cluster.deploy(stack(service("web", 1)))
            assert names(cluster) == ["shop_default"]
            await cluster.deploy(stack(bare("web")))
            await cluster.converge()
            assert cluster.store.find(Network, name="ingress")[0].id != first.id

    run(scenario())


def test_nobody_defines_or_names_the_network() -> None:
    """A stack can neither declare an ingress network nor attach a service to it."""

    async def scenario() -> None:
        async with deployed(stack(bare("web"))) as cluster:
            named, flagged, joining = stack(bare("web")), stack(bare("web")), stack(bare("web"))
            named.networks.add().annotations.name = "ingress"
            flagged.networks.add(ingress=True).annotations.name = "shop_edge"
            for spec in (named, flagged):
                with pytest.raises(InvalidArgument, match="ingress"):
                    await cluster.apply(spec)
            joining.external_networks.append("ingress")
            joining.services[0].task.networks.add(target="ingress")
            with pytest.raises(FailedPrecondition, match="only for services without networks"):
                await cluster.apply(joining)

    run(scenario())


def test_ports_use_an_internal_network_only_if_there_is_no_other() -> None:
    """An internal network carries the ports of a service that has no other network."""

    async def scenario() -> None:
        spec = stack(bare("web", port=8080), bare("api", port=8081))
        spec.networks.add(internal=True).annotations.name = "shop_back"
        for item in spec.services:
            item.task.networks.add(target="shop_back")
        spec.services[1].task.networks.add(target="shop_default")
        async with deployed(spec) as cluster:
            for name, network in (("shop_web", "shop_back"), ("shop_api", "shop_default")):
                described = describe(cluster.store, cluster.store.find(Service, name=name)[0])
                assert described.ingress_network_id == cluster.store.find(Network, name=network)[0].id

    run(scenario())

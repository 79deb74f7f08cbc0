"""A service with a static address either gets it or is refused. It never waits for it forever."""

import pytest

from orch_proto.objects_pb2 import Service, Task
from orch_proto.specs_pb2 import StackSpec
from orch_rpc.errors import FailedPrecondition
from support.simulation.cluster import service, stack
from support.simulation.shop_harness import deployed
from support.simulation.virtual_time import run


def shop(address: str = "") -> StackSpec:
    spec = stack(service("app", 1), service("db", 1), service("web", 1))
    spec.networks[0].ipam.pools.add(subnet="172.20.0.0/24")
    spec.services[1].task.networks[0].ipv4_address = address
    return spec


@pytest.mark.parametrize("address", ["172.20.0.2", "172.20.0.5"], ids=["first VIP", "first task"])
def test_automatic_addresses_avoid_a_static_one_of_the_same_deploy(address: str) -> None:
    """The order in which services and tasks are allocated does not matter."""

    async def scenario() -> None:
        async with deployed(shop(address)) as cluster:
            assert len(cluster.running()) == 3

    run(scenario())


def test_an_automatic_address_cannot_become_static_for_another_holder() -> None:
    """Virtual IPs and the tasks of other services keep their addresses. A service may pin that of its own task."""

    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            held = {task.service_name: task.networks[0].addresses[0].split("/")[0] for task in cluster.store.all(Task)}
            own_vip = cluster.store.find(Service, name="shop_db")[0].endpoint.virtual_ips[0].address
            for address, why in (
                (own_vip, "virtual address of service shop_db"),
                (held["shop_web"], "task of shop_web"),
            ):
                with pytest.raises(FailedPrecondition, match=why):
                    await cluster.deploy(shop(address))
            await cluster.deploy(shop(held["shop_db"]))
            assert len(cluster.running()) == 3

    run(scenario())

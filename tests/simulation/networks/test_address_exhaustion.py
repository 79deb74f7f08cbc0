"""Services that cannot get a virtual address, because a network with a fixed subnet is full."""

from orch_proto.objects_pb2 import Service, Task
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from support.simulation.cluster import service, stack
from support.simulation.shop_harness import deployed
from support.simulation.virtual_time import run


def attached(name: str, replicas: int, *networks: str) -> ServiceSpec:
    spec = service(name, replicas)
    del spec.task.networks[:]
    for network in networks:
        spec.task.networks.add(target=f"shop_{network}")
    return spec


def crowded(*services: ServiceSpec) -> StackSpec:
    """A stack with two networks of five addresses each. ``web`` fills ``default``; ``spare`` is empty."""
    spec = stack(service("web", 4), *services)
    spec.networks.add().annotations.name = "shop_spare"
    for number, network in enumerate(spec.networks):
        network.ipam.pools.add(subnet=f"10.9.{number}.0/29")
    return spec


def test_a_service_with_ports_names_the_full_network() -> None:
    """Its tasks do not blame the published ports, and start once addresses are free."""

    async def scenario() -> None:
        api = service("api", 1)
        api.endpoint.ports.add(target_port=80, published_port=8080)
        async with deployed(crowded(), crowded(api)) as cluster:
            (waiting,) = (task for task in cluster.store.all(Task) if not task.node_id)
            assert "no free address in 10.9.0.0/29" in waiting.status.message
            assert "shop_default" in waiting.status.message
            await cluster.scale("shop_web", 2)
            await cluster.converge()

    run(scenario())


def test_a_service_keeps_its_virtual_address_while_it_waits() -> None:
    """The address of a service that is moving to a full network is not allocated a second time."""

    async def scenario() -> None:
        moving = attached("api", 0, "default")
        async with deployed(crowded(attached("api", 0, "spare")), crowded(moving)) as cluster:
            await cluster.deploy(crowded(moving, *(attached(f"other{number}", 0, "spare") for number in range(5))))
            addresses = [vip.address for item in cluster.store.all(Service) for vip in item.endpoint.virtual_ips]
            assert len(addresses) == len(set(addresses)) == 6

    run(scenario())


def test_a_partial_allocation_does_not_leak() -> None:
    """An address reserved on one network while another was full is released when the service leaves the network."""

    async def scenario() -> None:
        async with deployed(crowded(), crowded(attached("api", 0, "spare", "default"))) as cluster:
            await cluster.apply(crowded(attached("api", 0), attached("other", 4, "spare")))
            await cluster.converge(within_s=10)

    run(scenario())

"""Automatic subnets and host name templates in a whole manager."""

import asyncio

import pytest

from orch_proto.objects_pb2 import Network, Node, Task
from orch_rpc.errors import InvalidArgument
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.virtual_time import run


@pytest.mark.slow
def test_a_full_network_grows() -> None:
    """A full /24 gets another subnet although the next block is taken, and running tasks keep their addresses."""

    async def scenario() -> None:
        cluster = SimulatedCluster(7, nodes=3)
        await cluster.start()
        for spec in (stack(service("web", 2)), stack(service("web", 1, stack="blog"), name="blog")):
            await cluster.apply(spec)
            await cluster.converge()
        before = {(task.id, task.networks[0].addresses[0]) for task in cluster.store.all(Task)}
        await cluster.scale("shop_web", 260)
        await cluster.converge(within_s=60)
        assert before < {(task.id, task.networks[0].addresses[0]) for task in cluster.store.all(Task)}
        subnets = sorted([pool.subnet for pool in network.ipam.pools] for network in cluster.store.all(Network))
        assert subnets == [["10.0.0.0/24", "10.0.2.0/23"], ["10.0.1.0/24"]]
        await cluster.finish()

    run(scenario())


def test_long_hostnames_are_refused() -> None:
    """A deploy is refused if a template makes a host name too long, even if only in the highest slot."""

    async def scenario() -> None:
        cluster = SimulatedCluster(7, nodes=1)
        await cluster.start()
        web = service("web", 10)
        for suffix in (".{{.Node.Hostname}}", ".{{.Task.ID}}", "{{.Task.Slot}}", ".{{.Task.Slot}}"):
            web.task.container.hostname = "h" * 62 + suffix
            with pytest.raises(InvalidArgument, match=r"shop_web: host name 'h.*' is too long"):
                await cluster.apply(stack(web))
        web.mode.replicated.replicas = 9
        await cluster.apply(stack(web))
        await cluster.converge()
        await cluster.finish()

    run(scenario())


def test_one_long_node_name_does_not_block_a_deploy() -> None:
    """A host name template is accepted if it fits on some node."""

    async def scenario() -> None:
        cluster = SimulatedCluster(7, nodes=2)
        cluster.agents[1].description.hostname = "h" * 100
        await cluster.start()
        await asyncio.sleep(2)
        assert cluster.store.find(Node, hostname="h" * 100)
        web = service("web", 1)
        web.task.container.hostname = "{{.Node.Hostname}}"
        await cluster.apply(stack(web))
        await cluster.converge()
        await cluster.finish()

    run(scenario())

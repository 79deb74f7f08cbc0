"""The leader's network checks: what they store, and when."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from orch_proto.node_pb2 import NodeFinding
from orch_proto.objects_pb2 import Node
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.node_harness import node
from support.simulation.virtual_time import run

CLOSED = NodeFinding(subject="ports", what="blocks 443/tcp\n", why="a rule", command="ufw allow 443/tcp")


@asynccontextmanager
async def checked_cluster() -> AsyncIterator[SimulatedCluster]:
    """Yields a cluster of three nodes whose first checks are over."""
    cluster = SimulatedCluster(1)
    for number, agent in enumerate(cluster.agents):
        agent.description.data_path_address = f"192.0.2.{number + 1}"
    await cluster.start()
    await asyncio.sleep(20)
    try:
        yield cluster
    finally:
        await cluster.finish()


def problems(cluster: SimulatedCluster) -> dict[str, list[str]]:
    nodes = [each for each in cluster.store.all(Node) if each.network_problems]
    return {each.id: [problem.subject for problem in each.network_problems] for each in nodes}


def change_firewall(cluster: SimulatedCluster) -> None:
    session = cluster.manager.registry.sessions["node1"]
    cluster.manager.registry.record_firewall_changes(session, session.firewall_changes + 1)


def test_a_problem_is_written_once_and_cleared_by_a_recheck() -> None:
    """No change is reported, as with a firewall outside the host. The problem also outlasts the leader."""

    async def main() -> None:
        async with checked_cluster() as cluster:
            index = cluster.store.index
            await asyncio.sleep(200)
            assert cluster.store.index == index
            cluster.agents[1].network_findings = [CLOSED]
            await asyncio.sleep(185)
            (stored,) = node(cluster, "node1").network_problems
            assert (stored.summary, stored.command) == ("blocks 443/tcp?", CLOSED.command)
            await asyncio.sleep(100)
            assert cluster.store.index == index + 1
            await cluster.stop()
            await cluster.start()
            await asyncio.sleep(35)
            assert list(node(cluster, "node1").network_problems) == [stored]
            cluster.agents[1].network_findings = []
            await asyncio.sleep(32)
            assert problems(cluster) == {}

    run(main())


def test_only_a_finding_that_repeats_is_stored() -> None:
    """A change of the firewall starts the check, and so does a new published port."""

    async def main() -> None:
        async with checked_cluster() as cluster:
            index, agent = cluster.store.index, cluster.agents[1]
            checks = agent.network_checks
            agent.network_findings = [CLOSED]
            change_firewall(cluster)
            await asyncio.sleep(2.5)
            assert agent.network_checks == checks + 1
            agent.network_findings = []
            await asyncio.sleep(20)
            assert (agent.network_checks, cluster.store.index) == (checks + 2, index)
            agent.network_findings = [CLOSED]
            web = service("web", 1)
            web.endpoint.ports.add(target_port=80, published_port=8080)
            await cluster.apply(stack(web))
            await asyncio.sleep(10)
            assert problems(cluster) == {"node1": ["ports"]}

    run(main())


def test_a_busy_node_neither_causes_nor_clears_a_problem() -> None:
    """A node is busy while a user runs `orch doctor network`."""

    async def main() -> None:
        async with checked_cluster() as cluster:
            cluster.agents[1].drops_overlay = True
            change_firewall(cluster)
            await asyncio.sleep(5)
            assert problems(cluster) == {"node1": ["overlay"]}
            index = cluster.store.index
            cluster.agents[1].refuses_network_checks = True
            await asyncio.sleep(100)
            assert cluster.store.index == index

    run(main())


def test_rootless_nodes_are_left_out() -> None:
    """A rootless node has no overlay."""

    async def main() -> None:
        cluster = SimulatedCluster(1)
        first, second, _rootless = cluster.agents
        first.description.data_path_address, second.description.data_path_address = "192.0.2.1", "192.0.2.2"
        await cluster.start()
        await asyncio.sleep(40)
        assert [agent.network_checks > 0 for agent in cluster.agents] == [True, True, False]
        await cluster.finish()

    run(main())

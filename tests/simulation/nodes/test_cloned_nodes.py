"""Two hosts that have the same node's certificate, because one is a clone of the other's disk."""

import asyncio

import pytest

from orch_manager.dispatcher.session import AgentSession
from orch_rpc.errors import FailedPrecondition
from support.simulation.cluster import SimulatedCluster
from support.simulation.volume_harness import simulated

ORIGINAL, OTHER = "192.0.2.1", "192.0.2.2"


async def attach(cluster: SimulatedCluster, address: str) -> AgentSession:
    """Opens a session for the last node, whose own agent is disconnected."""
    agent = cluster.agents[-1]
    if agent.connected:
        agent.connected = False
        await asyncio.sleep(2)
    return await cluster.manager.registry.register(agent.node_id, agent.description, address, 0)


@simulated
async def test_the_original_keeps_its_session(cluster: SimulatedCluster) -> None:
    """Once it has returned, the leader knows that both are alive. The clone may attach when the original is gone."""
    for address in (ORIGINAL, OTHER, ORIGINAL, ORIGINAL):
        session = await attach(cluster, address)
    with pytest.raises(FailedPrecondition, match=f"{ORIGINAL}.*clone"):
        await attach(cluster, OTHER)
    assert session.end_reason is None
    cluster.manager.registry.unregister(session)
    await attach(cluster, OTHER)


@simulated
async def test_a_host_may_change_its_address_back_and_forth(cluster: SimulatedCluster) -> None:
    """The stream from its previous address is still open each time, because nothing could close it."""
    for address in (ORIGINAL, OTHER, ORIGINAL, OTHER):
        session = await attach(cluster, address)
        for _ in range(24):
            await asyncio.sleep(5)
            cluster.manager.registry.record_heartbeat(session.node_id)
        assert session.end_reason is None

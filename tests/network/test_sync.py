"""The agent keeps a real network process in line with its assignments."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from network.conftest import Lab
from network.netlab import FRONT, addresses, resolve, task, until
from orch_agent.assigned_network import Here
from orch_agent.network_sync import NetworkSync
from orch_agent.packets import JsonObject, PacketLink
from orch_agent.worker.assignments import Delta, Holdings
from orch_network import limits
from orch_network.client import NetworkClient
from orch_proto.dispatcher_pb2 import ServiceEndpoints
from orch_proto.objects_pb2 import Network


class Agent:
    """The network part of an agent, with one network and one service."""

    def __init__(self, lab: Lab) -> None:
        self.link = PacketLink("network", lab.root / "network.sock", on_connected=self._connected)
        self.sync = NetworkSync(self.link, Here("node"), lambda: ["asker"])
        self.requests: list[asyncio.Task[JsonObject]] = []
        self.network = Network(id=FRONT.id)
        self.network.spec.annotations.name = FRONT.name
        self.network.ipam.pools.add(subnet=FRONT.subnet, gateway=FRONT.gateway)
        self.web = ServiceEndpoints(service_id="web", name="web")
        self.web.networks.add(network_id=FRONT.id, virtual_ip="10.0.1.2")

    async def _connected(self) -> None:
        await self.sync.connected()

    def assign(self) -> None:
        held = Holdings(networks={FRONT.id: self.network}, services={"web": self.web})
        self.requests += self.sync.apply(held, Delta(networks={FRONT.id}, services={"web"}))

    def withdraw(self) -> None:
        delta = Delta(networks_removed={FRONT.id}, services_removed={"web": self.web})
        self.requests += self.sync.apply(Holdings(), delta)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            loops = [group.create_task(each) for each in (self.sync.run(), self.link.run(), self.sync.reconcile())]
            yield
            for each in loops:
                each.cancel()

    async def expect_web(self, net: NetworkClient) -> None:
        await asyncio.gather(*self.requests, return_exceptions=True)
        await asyncio.to_thread(until, lambda: FRONT.id in net.status()["networks"])
        path = net.attach(task("asker", "10.0.1.5"))
        await asyncio.to_thread(until, lambda: addresses(resolve(path, "web")) == ["10.0.1.2"])


@pytest.fixture(autouse=True)
def no_reconciliation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps the periodic repair from hiding an ordering bug."""
    monkeypatch.setattr(limits, "RECONCILE_EVERY_S", 3600)


def test_removals_from_before_the_connection_are_not_replayed(lab: Lab, net: NetworkClient) -> None:
    """After a quick reboot a network is withdrawn and assigned again before the process is up. Its names resolve."""

    async def play() -> None:
        agent = Agent(lab)
        agent.assign()
        agent.withdraw()
        agent.assign()
        async with agent.running():
            await agent.expect_web(net)

    asyncio.run(play())


def test_an_update_that_overtakes_a_removal_is_repeated(lab: Lab, net: NetworkClient) -> None:
    """Names resolve when the sender is already awake while a network is withdrawn and assigned again."""

    async def play() -> None:
        agent = Agent(lab)
        async with agent.running():
            await agent.link.call("status")
            agent.assign()
            agent.withdraw()
            agent.assign()
            await agent.expect_web(net)

    asyncio.run(play())


def test_reconciliation_restores_lost_state(lab: Lab, net: NetworkClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """A service that is missing from the process's desired state comes back without a new assignment."""
    monkeypatch.setattr(limits, "RECONCILE_EVERY_S", 0.1)

    async def play() -> None:
        agent = Agent(lab)
        agent.assign()
        async with agent.running():
            for _ in range(3):
                await agent.expect_web(net)
                net.services_set(FRONT.id, [])

    asyncio.run(play())

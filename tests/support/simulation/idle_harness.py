"""A simulated cluster with a routed service that scales to zero."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from orch_proto.control_pb2 import ListTrafficRequest, RouteTraffic
from orch_proto.dispatcher_pb2 import RouteCounts, TrafficReport
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import StackSpec
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind, UserRole
from support.simulation.shop_harness import Cluster, shop
from support.simulation.virtual_time import run

HOST = "shop.test"
ROUTE = f"endpoint {{routes {{host: '{HOST}' port: 80}}}} "
IDLE_S, PERIOD_S = 30, 5
#: The longest time from the last request until a service is idle.
ASLEEP_S = IDLE_S + 2 * PERIOD_S + 2


def sleepy(fields: str = "") -> StackSpec:
    return shop(f"{ROUTE} idle_after_ms: {IDLE_S * 1000} {fields}")


class Routed(Cluster):
    """Three nodes that report in every period."""

    def __init__(self) -> None:
        super().__init__(1)
        #: What each node counts in each period. A node that is missing does not report.
        self.counts: dict[str, list[RouteCounts]] = {agent.node_id: [] for agent in self.agents}

    @property
    def is_idle(self) -> bool:
        return bool(self.web.idle_since_unix_ms)

    def count(self, node_id: str = "node1", **figures: int) -> None:
        self.counts[node_id].append(RouteCounts(service_id=self.web.id, host=HOST, **figures))

    def queue_request(self, node_id: str = "node1") -> None:
        self.manager.registry.traffic.record_requests(node_id, [self.web.id])

    async def report(self) -> None:
        while True:
            await asyncio.sleep(PERIOD_S)
            registry = self.manager.registry
            for node_id in self.counts.keys() & registry.sessions.keys():
                registry.traffic.record(node_id, TrafficReport(period_ms=PERIOD_S * 1000, counts=self.counts[node_id]))

    async def fall_asleep(self) -> None:
        await asyncio.sleep(ASLEEP_S)
        assert self.is_idle
        assert not self.store.find(Task, service_id=self.web.id)

    async def stay_awake(self, seconds: float = 2 * ASLEEP_S) -> None:
        for _ in range(int(seconds)):
            assert not self.is_idle
            await asyncio.sleep(1)

    async def traffic(self, team: str = "", name: str = "") -> list[RouteTraffic]:
        async def call() -> list[RouteTraffic]:
            calling_as(Caller(CallerKind.USER, "bob", user_role=UserRole.READ, team=team))
            return list((await self.manager.control.ListTraffic(ListTrafficRequest(service=name), None)).routes)

        return await asyncio.create_task(call())


def simulate(scenario: Callable[[Routed], Awaitable[None]], state_dir: Path = Path("/nonexistent")) -> None:
    async def whole() -> None:
        cluster = Routed()
        cluster.state_dir = state_dir
        await cluster.start()
        reports = asyncio.create_task(cluster.report())
        try:
            await asyncio.sleep(2)
            await cluster.apply(sleepy())
            await cluster.converge()
            await scenario(cluster)
            assert not cluster.invariants.broken
        finally:
            reports.cancel()
            await cluster.finish()

    run(whole())

"""Receives the notifications of a simulated cluster."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from orch_manager.notifications.delivery import SendResult
from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import Notification, Receiver
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.node_harness import running_cluster

GOOD, BAD = "https://good.example/secret", "https://bad.example/secret"


class Outside:
    """The receivers of a cluster."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.received: dict[str, list[Notification]] = {GOOD: [], BAD: []}
        self.down: set[str] = set()
        self.refuses: Callable[[Notification], bool] = lambda _message: False
        cluster.manager.notifier.run_sender = self.send

    async def send(self, action: str, url: str, message: Notification) -> SendResult:
        await asyncio.sleep(20 if url in self.down else 1)
        if url in self.down:
            return SendResult("it did not answer in time")
        if self.refuses(message):
            return SendResult("it answered with HTTP 400", is_refused=True)
        if action != "check":
            self.received[url].append(message)
        return SendResult()

    def types(self, url: str = GOOD) -> list[str]:
        return [message.type for message in self.received[url]]

    async def add(self, url: str, name: str = "", *, heartbeat: bool = False) -> Receiver:
        request = control.AddReceiverRequest(url=url, name=name, heartbeat=heartbeat)
        return await self.cluster.manager.control.receivers.add(request)

    def listed(self) -> list[Receiver]:
        return self.cluster.manager.control.receivers.described()

    async def power(self, *, on: bool, for_s: float) -> None:
        self.cluster.agents[0].connected = on
        await asyncio.sleep(for_s)

    async def change_leader(self) -> None:
        await self.cluster.stop()
        await self.cluster.start()
        self.cluster.manager.notifier.run_sender = self.send


@asynccontextmanager
async def outside_of_cluster() -> AsyncIterator[Outside]:
    db, agent = service("db", 2), service("agent", 1)
    db.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="data", target="/data")
    getattr(agent.mode, "global").SetInParent()
    cluster = await running_cluster(1, stack(service("web", 4), db, agent))
    try:
        yield Outside(cluster)
    finally:
        await cluster.finish()

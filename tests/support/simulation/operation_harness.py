"""Runs operations on a simulated cluster, as a whole or one store write at a time."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from orch_manager.volumes.operations import locks
from orch_manager.volumes.operations.planning import Plan
from orch_proto.control_pb2 import VolumeTransfer
from orch_proto.node_pb2 import RelayOutput
from orch_proto.objects_pb2 import Operation, Task
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL
from support.simulation.cluster import SimulatedCluster


async def transfer_outputs(cluster: SimulatedCluster, request: VolumeTransfer, upload: Any = None) -> list[RelayOutput]:
    """Carries out an administrator's request, and returns all that the client is sent."""
    calling_as(LOCAL, "Control/TransferVolume")
    return [output async for output in cluster.manager.control.transfers.transfer(request, upload)]


class ManualOperation:
    """A running operation whose writes the test makes."""

    def __init__(self, cluster: SimulatedCluster, operation_id: str) -> None:
        self._cluster = cluster
        self._id = operation_id

    async def take(self, plan: Plan) -> list[tuple[Task, str]]:
        return await self.write(partial(locks.take, ids=self._cluster.manager.registry.ids), plan)

    async def write[Result](self, step: Callable[..., Result], plan: Plan) -> Result:
        return await self._cluster.store.update(partial(step, plan=plan, operation_id=self._id), reason="test")


@asynccontextmanager
async def manual_operation(cluster: SimulatedCluster, *volumes: str) -> AsyncIterator[ManualOperation]:
    """Runs a move that does nothing but lock some volumes, and cancels it after the block."""
    record = Operation(kind=Operation.KIND_MOVE, volumes=volumes)
    run = await cluster.manager.control.transfers.runner.start("cannot move", record, lambda _: asyncio.Future())
    try:
        yield ManualOperation(cluster, run.id)
    finally:
        run.cancel()
        await asyncio.sleep(0.1)

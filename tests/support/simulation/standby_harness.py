"""A simulated cluster whose nodes have pools. Their part of each `SnapshotCall` is a model."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import patch

from orch_manager.relay.broker import RelayBroker
from orch_manager.state.volumes.copies import CURRENT, LOST, copies_of
from orch_manager.state.volumes.copy_changes import record_form
from orch_manager.store.transaction import Transaction
from orch_proto.node_pb2 import CallError, RelayCall, RelayInput, RelayOutput, SnapshotCall, VolumeReport
from orch_proto.objects_pb2 import VolumeCopy, VolumeStandby
from orch_proto.specs_pb2 import ServiceSpec
from support.simulation.cluster import SimulatedCluster, stack
from support.simulation.node_harness import running_cluster
from support.simulation.virtual_time import run
from support.simulation.volume_harness import database

PERIOD_S = 60


class Pools:
    """The cluster, and the snapshots on its nodes."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        #: The IDs, by node and volume.
        self.snapshots: dict[tuple[str, str], set[str]] = defaultdict(set)
        #: Each call with its node.
        self.calls: list[tuple[str, SnapshotCall]] = []
        #: The codes of the errors to answer with, by node and step.
        self.faults: dict[tuple[str, int], str] = {}
        #: How long a stream without a parent takes. One with a parent takes a second.
        self.full_s = 2.0
        #: How much longer it takes on some receiving nodes.
        self.receive_s: dict[str, float] = {}
        self.sending = 0
        self.most_sending = 0

    async def deploy(self, *services: ServiceSpec, period_s: int = PERIOD_S, wait_s: float = 20) -> None:
        """Deploys services whose volumes are on btrfs, with a standby unless the period is 0."""
        spec = stack(*services or [database()])
        for name in sorted({mount.source for service in spec.services for mount in service.task.container.mounts}):
            spec.volumes.add(annotations={"name": name}, standby_ms=period_s * 1000, snapshots="SNAPSHOT_METHOD_BTRFS")
        await self.cluster.apply(spec)
        await asyncio.sleep(2)
        await self.put_on_btrfs()
        await asyncio.sleep(wait_s)

    async def put_on_btrfs(self) -> None:
        def write(transaction: Transaction) -> None:
            for copy in transaction.all(VolumeCopy):
                record_form(transaction, copy, is_subvolume=True)

        await self.cluster.store.update(write, reason="test")

    def standby(self, volume: str = "data") -> VolumeStandby:
        copies = (copy for copy in copies_of(self.cluster.store, volume) if copy.state in (CURRENT, LOST))
        return next((copy.standby for copy in copies), VolumeStandby())

    def age_s(self, volume: str = "data") -> float:
        return (self.cluster.manager.registry.clock.unix_ms() - self.standby(volume).taken_at_unix_ms) / 1000

    def nodes_with_snapshots(self, volume: str = "data") -> dict[str, int]:
        """Returns how many snapshots of a volume each node has."""
        return {node: len(ids) for (node, name), ids in self.snapshots.items() if name == volume and ids}

    def count(self, step: int) -> int:
        return sum(call.step == step for _, call in self.calls)

    def add(self, node_id: str, volume: str, snapshot_id: str) -> None:
        self.snapshots[node_id, volume].add(snapshot_id)
        self._update_inventory(node_id)

    def _update_inventory(self, node_id: str) -> None:
        agent = next(each for each in self.cluster.agents if each.node_id == node_id)
        agent.volumes.with_snapshots[:] = [
            name for (node, name), ids in self.snapshots.items() if node == node_id and ids
        ]

    @asynccontextmanager
    async def open(self, node_id: str, relayed: RelayCall) -> AsyncIterator[SimpleNamespace]:
        call = relayed.snapshot
        inputs: asyncio.Queue[RelayInput] = asyncio.Queue()
        self.calls.append((node_id, call))  # it is empty if a volume is measured

        async def outputs() -> AsyncIterator[RelayOutput]:
            await asyncio.sleep(0.01)
            if code := self.faults.get((node_id, call.step)):
                yield RelayOutput(error=CallError(code=code, message="it went wrong", advice="mend it"))
                return
            yield RelayOutput(volume=self._begin(node_id, call))
            if call.step in (SnapshotCall.STEP_SEND, SnapshotCall.STEP_RECEIVE):
                await inputs.get()
                await self._stream(node_id, call)
            yield RelayOutput(result={})

        yield SimpleNamespace(outputs=outputs, send=inputs.put, interruption=None)

    def _begin(self, node_id: str, call: SnapshotCall) -> VolumeReport:
        report = VolumeReport()
        for each in call.snapshots:
            ids = self.snapshots[node_id, each.volume]
            if call.step == SnapshotCall.STEP_LIST:
                for found in ids:
                    report.snapshots.add(volume=each.volume, id=found)
            elif call.step == SnapshotCall.STEP_TAKE:
                ids.add(each.id)
            elif call.step == SnapshotCall.STEP_DELETE:
                assert each.id != self.standby(each.volume).snapshot_id, "the recorded snapshot is deleted"
                ids.discard(each.id)
        self._update_inventory(node_id)
        return report

    async def _stream(self, node_id: str, call: SnapshotCall) -> None:
        (snapshot,) = call.snapshots
        assert not snapshot.parent_id or snapshot.parent_id in self.snapshots[node_id, snapshot.volume]
        if call.step == SnapshotCall.STEP_RECEIVE:
            await asyncio.sleep(self.receive_s.get(node_id, 0))
            self.add(node_id, snapshot.volume, snapshot.id)
            return
        self.sending += 1
        self.most_sending = max(self.most_sending, self.sending)
        try:
            await asyncio.sleep(1 if snapshot.parent_id else self.full_s)
        finally:
            self.sending -= 1


def with_pools(scenario: Callable[[Pools], Awaitable[None]]) -> Callable[[], None]:
    """Runs a test on three nodes. The volume `data` of shop_db is on node2, and has no standby yet."""

    async def whole() -> None:
        spec = stack(database(on="node2"))
        spec.volumes.add(annotations={"name": "data"}, snapshots="SNAPSHOT_METHOD_BTRFS")
        pools = Pools(await running_cluster(1, spec, nodes=3))
        await pools.put_on_btrfs()
        with patch.object(RelayBroker, "open", pools.open):
            await scenario(pools)
            await pools.cluster.finish()

    def test() -> None:
        run(whole())

    return test

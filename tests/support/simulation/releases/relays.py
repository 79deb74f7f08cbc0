"""The nodes' part of moves, snapshots and failovers, on simulated disks."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

from orch_proto.node_pb2 import RelayCall, SnapshotCall, VolumeReport, VolumeSnapshot, VolumeWriteCall
from orch_rpc.errors import FailedPrecondition, NotFound, Unavailable
from support.simulation.releases.nodes import Facts, ProgramNode
from support.simulation.releases.stacks import MAX_LOSS_S


class Relays:
    """Stands in for `TransferStreams.open`."""

    def __init__(self, nodes: list[ProgramNode], facts: Facts) -> None:
        self._facts = facts
        self._nodes = {node.node_id: node for node in nodes}
        #: What is on its way, by volume and snapshot. An archive has no snapshot.
        self._sent: dict[tuple[str, str], int] = {}
        #: How long a stream without a parent takes.
        self.full_copy_s = 0
        #: Runs before each step of a node.
        self.before_step: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)

    @asynccontextmanager
    async def open(self, what: str, node_id: str, call: RelayCall) -> AsyncIterator[tuple[Any, VolumeReport]]:
        node = self._nodes[node_id]

        async def reach() -> None:
            await self.before_step()
            if not node.connected:
                raise Unavailable(what, f"node {node_id} is unreachable")

        async def report() -> VolumeReport:
            return VolumeReport(fingerprint="same")

        async def step(*, end_of_data: bool = False) -> VolumeReport:
            await reach()
            if call.HasField("snapshot"):
                await self._relay(node, call.snapshot)
            elif call.HasField("volume_read"):
                self._sent[call.volume_read.name, ""] = node.disk[call.volume_read.name]
            elif not end_of_data:
                self._commit(node, call.volume_write)
            return await report()

        await reach()
        yield SimpleNamespace(step=step, write=None, reports=SimpleNamespace(get=report)), _begin(what, node, call)

    async def _relay(self, node: ProgramNode, call: SnapshotCall) -> None:
        key = call.snapshots[0].volume, call.snapshots[0].id
        if call.step == call.STEP_SEND:
            self._sent[key] = node.snapshots[key]
            await asyncio.sleep(0 if call.snapshots[0].parent_id else self.full_copy_s)
        else:
            node.snapshots[key] = self._sent.pop(key)

    def _commit(self, node: ProgramNode, call: VolumeWriteCall) -> None:
        key = call.name, call.snapshot_id
        if call.keep_as and call.name in node.disk:
            node.write(call.keep_as, node.disk[call.name])
            node.listed(call.keep_as).stale_below = 1
            node.diverged |= {call.keep_as}
        writes = node.snapshots[key] if call.snapshot_id else self._sent[key]
        node.remove(call.name, is_saved=bool(call.keep_as))
        facts = self._facts
        cut_off = [each for each in self._nodes.values() if not each.connected and each.disk[call.name] > writes]
        if facts.has_leases and not facts.may_both_answer and any(call.name in each.writable() for each in cut_off):
            facts.broken.append("both sides of a partition answer")
        if call.name in facts.may_lose:
            self._go_back(call.name, writes, facts.may_lose[call.name])
        elif facts.has_leases and cut_off and writes < facts.writes[call.name]:
            self._go_back(call.name, writes, facts.write_times[call.name][-1] - MAX_LOSS_S * 1000)
        node.write(call.name, writes)
        node.listed(call.name).is_subvolume = call.as_subvolume

    def _go_back(self, volume: str, writes: int, kept_until_ms: int) -> None:
        """Notes that the user has given up the writes after a snapshot. The copies that have them must stay."""
        facts = self._facts
        promised = [at_ms for at_ms in facts.write_times[volume] if at_ms < kept_until_ms]
        if writes < len(promised):
            facts.broken.append("a failover lacks writes from before the time that it has stated")
        for node in self._nodes.values():
            if node.disk[volume] > writes:
                node.diverged.add(volume)
        facts.writes[volume] = writes
        del facts.write_times[volume][writes:]


def _begin(what: str, node: ProgramNode, call: RelayCall) -> VolumeReport:
    """Does what a node does before its first report."""
    if not call.HasField("snapshot"):
        write = call.volume_write
        if write.snapshot_id and (write.name, write.snapshot_id) not in node.snapshots:
            raise NotFound(what, f"{node.node_id} lacks the snapshot")
        return VolumeReport(is_empty=not node.disk[call.volume_read.name or write.name])
    step = call.snapshot.step
    for snapshot in call.snapshot.snapshots:
        if step == SnapshotCall.STEP_TAKE:
            if snapshot.volume not in node.disk:
                raise FailedPrecondition(what, f"{node.node_id} lacks the volume")
            node.snapshots[snapshot.volume, snapshot.id] = node.disk[snapshot.volume]
        elif step == SnapshotCall.STEP_DELETE:
            node.snapshots.pop((snapshot.volume, snapshot.id), None)
    return VolumeReport(snapshots=[VolumeSnapshot(volume=volume, id=each) for volume, each in node.snapshots])

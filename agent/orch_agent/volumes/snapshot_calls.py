"""Serves the leader's `SnapshotCall`, which manages a node's volume snapshots. node.proto describes its messages."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from orch_agent.client_stream import ClientStream
from orch_agent.errors import RelayFailed
from orch_agent.volumes.btrfs import streams
from orch_agent.volumes.errors import VolumeError
from orch_agent.volumes.leader_calls import CallerFrames, answering
from orch_agent.volumes.messages import ROOM_BYTES
from orch_agent.volumes.store import VolumeStore
from orch_proto.node_pb2 import Progress, RelayOutput, RelayResult, SnapshotCall, VolumeReport, VolumeSnapshot


class SnapshotCalls:
    """Takes, sends, receives, lists and deletes the snapshots in the node's btrfs pool, at the leader's request.

    Args:
        volumes: the node's volumes.
        take: takes a snapshot of each of the given volumes, with the given snapshot ID.
    """

    def __init__(self, volumes: VolumeStore, take: Callable[[Sequence[str], str], Awaitable[object]]) -> None:
        self._volumes = volumes
        self._pool = volumes.pool
        self._take = take

    async def serve(self, call: SnapshotCall, client: ClientStream) -> None:
        """Performs the snapshot operation that the leader's call asks for, and sends back its result or error."""
        snapshots = call.snapshots
        async with answering(client, RelayResult()) as inputs:
            match call.step:
                case SnapshotCall.STEP_LIST:
                    await _report(client, await asyncio.to_thread(self._list, snapshots))
                case SnapshotCall.STEP_TAKE:
                    await asyncio.to_thread(self._require_current, snapshots)
                    await self._take([each.volume for each in snapshots], snapshots[0].id)
                    await _report(client)
                case SnapshotCall.STEP_DELETE:
                    for snapshot in snapshots:
                        await asyncio.to_thread(self._pool.delete_snapshot, snapshot.volume, snapshot.id)
                    await _report(client)
                case SnapshotCall.STEP_SEND:
                    await _report(client)
                    await inputs.next("proceed")
                    await streams.send(self._pool, snapshots[0], lambda data: client.send(RelayOutput(data=data)))
                case SnapshotCall.STEP_RECEIVE:
                    await asyncio.to_thread(self._pool.require_room, max(call.needed_bytes, ROOM_BYTES))
                    await self._receive(snapshots[0], client, inputs)
                case _:
                    raise RelayFailed("UNIMPLEMENTED", "it does not know this step of a snapshot", "upgrade it")

    def _list(self, wanted: Sequence[VolumeSnapshot]) -> list[VolumeSnapshot]:
        volumes = [each.volume for each in wanted]
        return [VolumeSnapshot(volume=volume, id=each) for volume in volumes for each in self._pool.snapshots(volume)]

    def _require_current(self, snapshots: Sequence[VolumeSnapshot]) -> None:
        """Raises `VolumeError` if this node's copy of a volume has been replaced, and so must not be snapshotted.

        A replaced copy must not update a standby, even at the request of managers that have forgotten the replacement.
        """
        for snapshot in snapshots:
            if snapshot.generation < self._volumes.stale_below(snapshot.volume):
                raise VolumeError(f"its copy of {snapshot.volume} has been replaced by another", "see orch status")

    async def _receive(self, snapshot: VolumeSnapshot, client: ClientStream, inputs: CallerFrames) -> None:
        async def read() -> bytes:
            return (await inputs.next("data", "end_of_data")).data

        async def show(done_bytes: int) -> None:
            progress = Progress(phase=Progress.PHASE_COPYING, done_bytes=done_bytes)
            await client.send(RelayOutput(progress=progress))

        await _report(client)
        await streams.receive(self._pool, snapshot, read, show)


async def _report(client: ClientStream, snapshots: Sequence[VolumeSnapshot] = ()) -> None:
    await client.send(RelayOutput(volume=VolumeReport(snapshots=snapshots)))

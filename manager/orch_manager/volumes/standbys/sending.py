"""Sends a snapshot from one node to another, and lists and deletes snapshots: the leader's side of `SnapshotCall`."""

import asyncio
from collections.abc import Collection, Mapping
from contextlib import AsyncExitStack
from functools import partial

from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.errors import translate_errors
from orch_manager.relay.broker import RelayBroker
from orch_manager.relay.transfer_streams import NodeEnd, TransferStreams
from orch_manager.state.volumes.copies import node_name
from orch_manager.volumes.groups import VolumeGroup
from orch_manager.volumes.standbys.groups import group_of, record_standby
from orch_manager.volumes.standbys.snapshots import Origin, new_snapshot_id, origin_of, outdated
from orch_proto import defaults
from orch_proto.node_pb2 import Progress, RelayCall, SnapshotCall, VolumeReadCall, VolumeReport, VolumeSnapshot
from orch_proto.objects_pb2 import VolumeStandby
from orch_rpc.errors import OrchError
from orch_support import loggers
from orch_support.cancellation import CancellationGuard

_log = loggers.get("standbys")


async def send_snapshot(
    streams: TransferStreams,
    group: VolumeGroup,
    target: str,
    *,
    what: str = "",
    in_full: bool = False,
    deletes: bool = True,
) -> VolumeStandby:
    """Takes a snapshot of a group and sends it to the node `target`. Returns the new standby, without storing it.

    Nothing else may be using the volumes' snapshots. The source keeps the new snapshot, the recorded one and the parent
    of the increment. It deletes its other snapshots, so that failed attempts do not pile up.

    Args:
        streams: the relay streams of the caller's operation.
        group: the copies. They may be locked, and their tasks may run or not.
        target: the ID of the receiving node.
        what: the first part of error messages.
        in_full: whether to send a full copy instead of an increment.
        deletes: False to keep the source's old snapshots, because a concurrent move needs them.

    Raises:
        OrchError: a node is unreachable or refuses. Later failures end the whole transfer.
    """
    registry, source = streams.registry, group.node_id
    what = what or f"cannot send a snapshot of {', '.join(group.volumes)}"
    on_target = await list_snapshots(streams, what, target, group.volumes)
    on_source = await list_snapshots(streams, what, source, group.volumes)
    common = {volume: set() if in_full else on_source[volume] & on_target[volume] for volume in group.volumes}
    parents = {volume: max(ids, default="") for volume, ids in common.items()}
    needed_bytes = await _measure(streams, what, source, [volume for volume in parents if not parents[volume]])
    now_ms = registry.clock.unix_ms()
    snapshot_id = new_snapshot_id(Origin(now_ms, source), registry.ids.new())
    snapshots = [
        VolumeSnapshot(volume=copy.volume, id=snapshot_id, parent_id=parents[copy.volume], generation=copy.generation)
        for copy in group.copies
    ]
    async with AsyncExitStack() as stack:
        # The target comes first, so that no task is frozen for a snapshot that has nowhere to go.
        receivers = []
        for snapshot in snapshots:
            call = SnapshotCall(step=SnapshotCall.STEP_RECEIVE, snapshots=[snapshot], needed_bytes=needed_bytes)
            receiver, _ = await stack.enter_async_context(streams.open(what, target, RelayCall(snapshot=call)))
            receiver.shown = Progress(volume=snapshot.volume, peer=node_name(registry.store, target))
            receivers.append(receiver)
        await _ask(streams, what, source, SnapshotCall(step=SnapshotCall.STEP_TAKE, snapshots=snapshots))
        if deletes:
            old = {name: outdated(registry.store, name, source, on_source[name] - {parents[name]}) for name in parents}
            await delete_snapshots(streams, what, source, old)
        for snapshot, receiver in zip(snapshots, receivers, strict=True):
            await _relay(streams, what, source, snapshot, receiver)
    return VolumeStandby(node_id=target, snapshot_id=snapshot_id, taken_at_unix_ms=now_ms)


async def refresh_during_move(registry: SessionRegistry, broker: RelayBroker, volume: str, target: str) -> None:
    """Keeps a volume's standby up to date until it is cancelled.

    A move pauses the volume's scheduled snapshots, and a move to a third node can take hours.
    """
    store, what = registry.store, f"cannot update the standby of {volume}"
    # Only the snapshots of this loop are deleted. An earlier one may be the parent of the move's.
    own: set[str] = set()
    while True:
        try:
            with CancellationGuard():
                group = await store.read_in_thread("", partial(group_of, store, volume))
                if group.standby.node_id in ("", target):
                    return
                left_ms = group.standby.taken_at_unix_ms + group.standby_period_ms - registry.clock.unix_ms()
                await asyncio.sleep(min(left_ms, group.standby_period_ms) / 1000)
                streams = TransferStreams(registry, broker)
                sent = await streams.run_unattended(send_snapshot(streams, group, group.standby.node_id, deletes=False))
                with translate_errors(what):
                    await store.update(partial(record_standby, group=group, standby=sent), reason="standby")
                replaced, own = dict.fromkeys(group.volumes, own), {sent.snapshot_id}
                for node_id in (group.node_id, sent.node_id):
                    streams = TransferStreams(registry, broker)
                    await streams.run_unattended(delete_snapshots(streams, what, node_id, replaced))
        except OrchError as error:
            _log.warning("standby.failed", volumes=[volume], reason=error)
            await asyncio.sleep(defaults.STANDBY_MIN_PERIOD_MS / 1000)


async def list_snapshots(
    streams: TransferStreams, what: str, node_id: str, volumes: Collection[str]
) -> dict[str, set[str]]:
    """Returns the IDs of each volume's snapshots on a node. Snapshots that orch did not create are left out."""
    call = SnapshotCall(step=SnapshotCall.STEP_LIST, snapshots=[VolumeSnapshot(volume=each) for each in volumes])
    found: dict[str, set[str]] = {volume: set() for volume in volumes}
    for snapshot in (await _ask(streams, what, node_id, call)).snapshots:
        if snapshot.volume in found and origin_of(snapshot.id):
            found[snapshot.volume].add(snapshot.id)
    return found


async def delete_snapshots(
    streams: TransferStreams, what: str, node_id: str, ids: Mapping[str, Collection[str]]
) -> None:
    """Deletes snapshots on a node, given their IDs by volume.

    Each snapshot is named explicitly, so a late call from a former leader cannot delete a newer one.
    """
    if snapshots := [VolumeSnapshot(volume=volume, id=each) for volume in ids for each in sorted(ids[volume])]:
        await _ask(streams, what, node_id, SnapshotCall(step=SnapshotCall.STEP_DELETE, snapshots=snapshots))


async def _measure(streams: TransferStreams, what: str, node_id: str, volumes: Collection[str]) -> int:
    """Returns the total size of some volumes, so that a target without enough space can refuse them in advance."""
    total_bytes = 0
    for volume in volumes:
        async with streams.open(what, node_id, RelayCall(volume_read=VolumeReadCall(name=volume))) as (_, report):
            total_bytes += report.size_bytes
    return min(total_bytes, defaults.SIZE_MAX_BYTES)


async def _relay(streams: TransferStreams, what: str, source: str, snapshot: VolumeSnapshot, receiver: NodeEnd) -> None:
    call = RelayCall(snapshot=SnapshotCall(step=SnapshotCall.STEP_SEND, snapshots=[snapshot]))
    async with streams.open(what, source, call) as (sender, _):
        sender.on_data = receiver.write
        await sender.step()
    await receiver.step(end_of_data=True)


async def _ask(streams: TransferStreams, what: str, node_id: str, call: SnapshotCall) -> VolumeReport:
    async with streams.open(what, node_id, RelayCall(snapshot=call)) as (end, report):
        await end.reports.get()  # the empty report that ends the call
    return report

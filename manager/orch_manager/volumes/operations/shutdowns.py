"""Brings standbys up to date for a node that has stopped its tasks, and is about to shut down."""

import asyncio
from contextlib import suppress
from typing import Final

from orch_manager.errors import LeaderRequired, translate_errors
from orch_manager.state.volumes.protection import policies_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_manager.volumes import mounts
from orch_manager.volumes.groups import VolumeGroup
from orch_manager.volumes.operations.failovers import fail_over
from orch_manager.volumes.operations.planner import LeaderParts
from orch_manager.volumes.operations.runner import OperationRun
from orch_manager.volumes.standbys.groups import group_of, record_standby
from orch_manager.volumes.standbys.sending import send_snapshot
from orch_proto import defaults
from orch_proto.node_pb2 import NodeCall, VolumeListCall
from orch_proto.objects_pb2 import Node, Operation, VolumeCopy, VolumeStandby
from orch_rpc.errors import FailedPrecondition, OrchError
from orch_support import loggers
from orch_support.cancellation import CancellationGuard, TaskGroup

_log = loggers.get("volumes")
#: A large group must not use up the time of the others, and a node has few permits for transfers.
_GROUPS_AT_ONCE: Final = 2


async def send_last_snapshots(parts: LeaderParts, node_id: str) -> list[str]:
    """Sends a last snapshot of each group on a node, and moves the groups with `failover`. Returns the errors.

    Raises:
        OrchError: this manager does not lead, or the node is not shutting down.
    """
    what = "cannot send the last snapshots"
    store = parts.registry.store
    if not parts.registry.is_leader:
        raise LeaderRequired(what)
    await parts.registry.budget.admit_volume_writes(node_id)
    with translate_errors(what):
        await store.read_barrier()
    if not _is_stopping(store, node_id):
        raise FailedPrecondition(what, "the node has not announced a shutdown")
    permits = asyncio.Semaphore(_GROUPS_AT_ONCE)
    failures: list[str] = []

    async def try_group(group: VolumeGroup) -> None:
        try:
            with CancellationGuard():
                async with permits, asyncio.timeout(defaults.SHUTDOWN_SNAPSHOTS_MS / 1000):
                    await _send_last_snapshot(parts, group)
        except (OrchError, TimeoutError) as error:
            _log.warning("volume.last_snapshot_failed", volumes=list(group.volumes), reason=error)
            failures.append(str(error) or f"the last snapshot of {', '.join(group.volumes)} took too long")

    async with TaskGroup() as tasks:
        for group in await store.read_in_thread(node_id, lambda: _groups_on(store, node_id)):
            tasks.create_task(try_group(group), name="last-snapshot")
    return failures


def _groups_on(reader: StoreReader, node_id: str) -> list[VolumeGroup]:
    groups = []
    seen: set[str] = set()
    for copy in reader.find(VolumeCopy, node_id=node_id):
        if copy.standby.node_id and copy.volume not in seen:
            with suppress(FailedPrecondition):  # it no longer asks for a standby
                group = group_of(reader, copy.volume)
                groups.append(group)
                seen.update(group.volumes)
    return [group for group in groups if group.node_id == node_id and group.standby.node_id]


async def _send_last_snapshot(parts: LeaderParts, group: VolumeGroup) -> None:
    """Sends a group's last snapshot, and then moves the group if it has `failover`.

    The snapshot comes first, so that no writes are lost even if the move is refused or interrupted.
    """
    store = parts.registry.store
    what = f"cannot send the last snapshot of {', '.join(group.volumes)}"
    standby = VolumeStandby()

    def record(transaction: Transaction) -> None:
        standby.is_final = standby.is_final and _is_stopping(transaction, group.node_id)
        record_standby(transaction, group, standby)

    async def send(_run: OperationRun) -> None:
        streams = parts.new_streams()
        async with parts.snapshot_locks.take_over(group.volumes):
            is_unused = await _is_unused(parts, group)
            sending = send_snapshot(streams, group, group.standby.node_id, what=what)
            standby.CopyFrom(await streams.run_unattended(sending))
            standby.is_final = is_unused
            with translate_errors(what):
                await store.update(record, reason="last snapshot")

    run = await parts.runner.start(what, Operation(kind=Operation.KIND_SNAPSHOT, volumes=group.volumes), send)
    await run.wait()
    if standby.is_final and all(policies_of(store, volume).HasField("failover") for volume in group.volumes):
        await fail_over(parts, group.volumes[0], standby.snapshot_id)


async def _is_unused(parts: LeaderParts, group: VolumeGroup) -> bool:
    """Returns whether both the record and the node say that no task has the volumes mounted."""
    if mounts.mounting_tasks(parts.registry.store, group.volumes, group.node_id):
        return False
    result = await parts.node_calls.ask(group.node_id, NodeCall(volume_list=VolumeListCall()))
    unused = {volume.name for volume in result.volume_list.volumes if not volume.used_by}
    return unused.issuperset(group.volumes)


def _is_stopping(reader: StoreReader, node_id: str) -> bool:
    return bool((reader.get(Node, node_id) or Node()).description.stop_reason)

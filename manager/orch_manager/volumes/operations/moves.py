"""Moves volumes, and the tasks that mount them, to another node."""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from orch_manager.authorization.lookup import resolve
from orch_manager.relay.transfer_streams import NodeEnd
from orch_manager.state.logins import credentials_for
from orch_manager.state.volumes.copies import CURRENT, DIVERGED, REPLACED, STALE, actual_state, copy_on, require_room
from orch_manager.state.volumes.copy_changes import new_copy
from orch_manager.state.volumes.protection import policies_of
from orch_manager.store.tables import StoreReader
from orch_manager.volumes import mounts, placement
from orch_manager.volumes.groups import VolumeGroup
from orch_manager.volumes.operations.execution import Execution
from orch_manager.volumes.operations.planner import Planner
from orch_manager.volumes.operations.planning import Plan
from orch_manager.volumes.standbys.images import images_of
from orch_manager.volumes.standbys.sending import refresh_during_move, send_snapshot
from orch_model.nodes import disk_failure
from orch_model.volumes.protection import is_on_btrfs, pool_problem
from orch_proto import defaults
from orch_proto.control_pb2 import VolumeTransfer
from orch_proto.node_pb2 import Progress, RelayCall, VolumeReadCall, VolumeReport, VolumeWriteCall
from orch_proto.objects_pb2 import Node, Operation, VolumeStandby
from orch_rpc.errors import FailedPrecondition, OrchError, Unavailable
from orch_support.cancellation import first_error_group

#: The most snapshots that a move sends before it stops the tasks, which may write as fast as it sends.
_ROUNDS: Final = 4
#: After a round this short, too little has been written to be worth another round.
_SHORT_ROUND_S: Final = 2.0
_POOL_CHECK_S: Final = 0.5


# ---- the plan ----------------------------------------------------------------------------------------


async def plan_move(planner: Planner) -> Plan:
    """Plans the move of a volume and of those that the same tasks need."""
    source = planner.source or planner.only_node(await planner.nodes_with_data(planner.request.name))
    copy = copy_on(planner.store, planner.request.name, source)
    failure = disk_failure(planner.store.get(Node, source), with_pool=False)
    if failure and not (copy and copy.is_subvolume):
        why = f"on {planner.node_name(source)}, {failure}"
        raise FailedPrecondition(planner.what, why, "`orch status` says how to continue on another node")
    return await plan_move_between(planner, source, planner.target, force=planner.request.force)


async def plan_move_between(
    planner: Planner, source: str, target: str, *, force: bool = False, keeps_data: bool = False
) -> Plan:
    """Plans a move from one node to another, or to a suitable node if `target` is empty.

    With `keeps_data`, a copy on the target that may have data of its own is renamed instead of refusing the move.
    """
    store, name, what = planner.store, planner.request.name, planner.what
    plan = Plan(what, (), source, target, kind=Operation.KIND_MOVE, force=force)
    old, new = copy_on(store, name, source), copy_on(store, name, target)
    is_replaced = old is not None and old.state in REPLACED
    is_in_place = source == target and not is_replaced and source in await planner.nodes_with_data(name)
    has_moved = old is not None and old.state == STALE and new is not None and new.state == CURRENT
    if is_in_place or has_moved:
        return replace(plan, summary=f"Volume {name} is already on {planner.node_name(target)}.")
    if is_replaced or source == target:
        raise no_current_copy(planner, source)
    if await planner.read(mounts.is_bound_to_node, name, source):
        why = "it belongs to a global service, which has a separate copy on each node"
        raise FailedPrecondition(what, why, "export it, and import it with --node NODE --force")
    volumes = await planner.read(mounts.volumes_to_move, name, source)
    await planner.check_access(volumes, source)
    plan = replace(plan, volumes=volumes, is_target_chosen=not planner.target)
    targets = [target]
    if not target:
        avoided = {resolve(store, Node, reference).id for reference in planner.request.avoided}
        targets = await planner.read(placement.suitable_targets, what, volumes, source, avoided)
    if keeps_data:
        plan = replace(plan, kept=await planner.names_for_kept(volumes, target))
        for kept in filter(None, plan.kept.values()):
            await planner.read(require_room, kept, what)
    plan = replace(plan, subvolumes=await _subvolumes(planner, volumes, source))
    return await planner.choose([replace(plan, target=each) for each in targets], check_move)


async def _subvolumes(planner: Planner, volumes: Sequence[str], source: str) -> tuple[str, ...]:
    """Returns the volumes that are sent as snapshots. The others are sent as archives while their tasks are stopped."""
    wanted = [name for name in volumes if is_on_btrfs(policies_of(planner.store, name))]
    if not wanted:
        return ()
    await planner.leader.broker.wait_for(source)
    if not planner.is_up(source):
        advice = f"repeat the command when it is ready; to continue from a standby: orch volume failover {wanted[0]}"
        raise Unavailable(planner.what, f"node {planner.node_name(source)} is down", advice)
    return tuple([found.name for name in wanted for found in await planner.listed(name, source) if found.is_subvolume])


async def check_move(planner: Planner, plan: Plan) -> None:
    """Checks a move against the store and against the disks of both nodes, and raises `OrchError` if it is refused."""
    await planner.check(plan)
    for node_id in (plan.source, plan.target):
        await planner.leader.broker.wait_for(node_id)
        if not planner.is_up(node_id):
            why = f"node {planner.node_name(node_id)} is unreachable"
            raise Unavailable(plan.what, why, "repeat the command when it is ready: orch node ls")
    if plan.subvolumes and (problem := pool_problem(planner.store.get(Node, plan.target) or Node())):
        why = f"it is on btrfs, and {planner.node_name(plan.target)} cannot take it: {problem}"
        raise FailedPrecondition(plan.what, why)
    for name in plan.volumes:
        on_source = await planner.listed(name, plan.source)
        if any(actual_state(planner.store, plan.source, volume) == DIVERGED for volume in on_source):
            raise no_current_copy(planner, plan.source)
        write = _write_call(planner.store, plan, name, is_empty=any(each.is_empty for each in on_source))
        on_target = await planner.listed(name, plan.target)
        planner.check_overwrite(plan, write, on_target, is_empty=all(each.is_empty for each in on_target))


def _write_call(reader: StoreReader, plan: Plan, name: str, *, is_empty: bool) -> VolumeWriteCall:
    """Returns the call that writes a volume on the target. If the volume `is_empty`, it replaces no stale data."""
    there = copy_on(reader, name, plan.target)
    is_stale = there is not None and there.state == STALE
    may_replace = plan.force or name in plan.kept or (is_stale and not is_empty)
    return VolumeWriteCall(name=name, replace=may_replace, keep_as=plan.kept.get(name, ""))


def no_current_copy(planner: Planner, node_id: str) -> FailedPrecondition:
    """Returns the error for a source whose copy is out of use."""
    node = planner.node_name(node_id)
    advice = f"to return to its data, export it with --from {node}, and import that"
    return FailedPrecondition(planner.what, f"node {node} has no current copy", advice)


# ---- the execution -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PreparedMove:
    """A move whose nodes are ready, while its tasks still run. Each mapping is by the volume's name."""

    sizes: Mapping[str, int]
    #: The two ends of each plain volume's archive.
    readers: Mapping[str, NodeEnd]
    writers: Mapping[str, NodeEnd]
    #: How to write each subvolume, once its last snapshot has arrived.
    snapshot_writes: Mapping[str, VolumeWriteCall]


async def execute_move(execution: Execution, plan: Plan) -> None:
    """Sends what it can while the tasks run, then stops them, sends the rest and switches to the target."""
    # A failover must not wait for a registry, and its standby has fetched the images already.
    if execution.planner.request.kind == VolumeTransfer.KIND_MOVE:
        await _fetch_images(execution, plan)
    async with execution.planner.leader.snapshot_locks.take_over(plan.subvolumes), AsyncExitStack() as stack:
        async with _watching_pool(execution, plan):
            plan, prepared = await prepare_move(execution, stack, plan)
            if others := ", ".join(plan.volumes[1:]):
                execution.streams.say(f"Moving {others} too, because the same tasks need it.")
            await execution.stop_mounting_tasks(plan)
            sizes = {**prepared.sizes, **await copy_archives(execution, plan, prepared)}
            if plan.subvolumes:
                plan = replace(plan, last_snapshot=await _send_last_snapshot(execution, plan))
        writers = list(prepared.writers.values())
        if last := plan.last_snapshot:
            writers += await execution.stage_snapshot(stack, plan, prepared.snapshot_writes, last.snapshot_id)
        await execution.switch(plan, writers)
    await execution.finish(plan, sizes)


async def _fetch_images(execution: Execution, plan: Plan) -> None:
    """Makes the target node fetch the tasks' images before the tasks stop, so that fetching adds no downtime."""
    node = execution.planner.node_name(plan.target)
    images = await execution.planner.read(images_of, plan.volumes, plan.source)
    if images:
        execution.streams.say(f"Preparing the images on {node}")
    for image in images:
        login = credentials_for(execution.store, image.name, owner_id=image.owner_id)
        try:
            await execution.planner.leader.image_copies.bring(plan.target, image.digest, image.name, login)
        except OrchError as error:  # A task that needs the image tries again when it starts.
            await execution.warn(f"{node} could not fetch the image {image.name} in advance: {error.why or error.what}")


@asynccontextmanager
async def _watching_pool(execution: Execution, plan: Plan) -> AsyncIterator[None]:
    """Ends the `with` block with an error if the move reads from the source's btrfs pool, and that pool has failed.

    A hanging disk reports no error, so a failover that tries a move first would otherwise wait for the idle timeout.
    """

    async def watch() -> None:
        while plan.subvolumes:
            if failure := (execution.store.get(Node, plan.source) or Node()).description.pool_failure:
                execution.streams.failed_node = node = execution.planner.node_name(plan.source)
                raise FailedPrecondition(plan.what, f"on {node}: {failure}", "check its disk")
            await asyncio.sleep(_POOL_CHECK_S)

    async with first_error_group() as group:
        watching = group.create_task(watch(), name="move-pool")
        yield
        watching.cancel()


async def prepare_move(execution: Execution, stack: AsyncExitStack, plan: Plan) -> tuple[Plan, PreparedMove]:
    """Measures the volumes, and prepares the first target that has room. Returns the plan for that target."""
    readers: dict[str, NodeEnd] = {}
    reports: dict[str, VolumeReport] = {}
    for name in plan.volumes:
        call = RelayCall(volume_read=VolumeReadCall(name=name, exact=True))
        async with AsyncExitStack() as reading:
            opening = execution.streams.open(plan.what, plan.source, call)
            reader, reports[name] = await reading.enter_async_context(opening)
            if name not in plan.subvolumes:  # A subvolume is only measured.
                readers[name] = reader
                stack.push_async_exit(reading.pop_all())
    sizes = {name: report.size_bytes for name, report in reports.items()}

    async def open_target(attempt: AsyncExitStack, plan: Plan) -> PreparedMove:
        await check_move(execution.planner, plan)
        writes = {}
        for name, report in reports.items():
            writes[name] = _write_call(execution.store, plan, name, is_empty=report.is_empty)
            writes[name].labels.update(report.labels)
        if plan.subvolumes:
            await _send_ahead(execution, plan)
        writers = {}
        for name in readers:
            write = writes.pop(name)
            write.exact = True
            write.needed_bytes = min(sum(sizes[each] for each in readers), defaults.SIZE_MAX_BYTES)
            writers[name] = await execution.open_writer(attempt, plan, write)
        return PreparedMove(sizes, readers, writers, writes)

    return await execution.open_first_target(stack, plan, open_target)


async def copy_archives(execution: Execution, plan: Plan, prepared: PreparedMove) -> dict[str, int]:
    """Copies the plain volumes to the target's staging directories, verifies them there, and returns their sizes."""
    node = execution.planner.node_name(plan.target)
    sizes = {}
    for name, reader in prepared.readers.items():
        writer = prepared.writers[name]
        writer.shown = Progress(volume=name, peer=node, total_bytes=prepared.sizes[name])
        reader.on_data = writer.write
        await reader.step()
        written = await writer.step(end_of_data=True)
        original = await reader.reports.get()
        await reader.reports.get()  # the empty report that ends the call
        if not original.fingerprint or written.fingerprint != original.fingerprint:
            why = f"the copy on {node} differs from the original, so it was discarded"
            raise FailedPrecondition(plan.what, why, "check both disks, and that no other process writes to the volume")
        sizes[name] = written.size_bytes
    return sizes


async def _send_ahead(execution: Execution, plan: Plan) -> None:
    """Sends snapshots while the tasks run, until little is left to send while they are stopped."""
    execution.streams.say(f"Sending {', '.join(plan.subvolumes)} to {execution.planner.node_name(plan.target)}")
    clock = execution.planner.leader.registry.clock
    for _ in range(_ROUNDS):
        started_s = clock.monotonic_s()
        await _send_while_refreshing_standbys(execution, plan)
        if clock.monotonic_s() - started_s < _SHORT_ROUND_S:
            break


async def _send_while_refreshing_standbys(execution: Execution, plan: Plan) -> None:
    """Sends one snapshot, and keeps the standbys fresh meanwhile. It can take hours, in which the source may die."""
    leader = execution.planner.leader
    refresh = partial(refresh_during_move, leader.registry, leader.broker, target=plan.target)
    copies = filter(None, (copy_on(execution.store, name, plan.source) for name in plan.subvolumes))
    # The volumes of a group share their snapshot, so one volume stands for each group.
    one_of_each = {copy.standby.snapshot_id: copy.volume for copy in copies if copy.standby.snapshot_id}
    async with first_error_group() as group:
        refreshing = [group.create_task(refresh(name)) for name in one_of_each.values()]
        await _send(execution, plan)
        for task in refreshing:
            task.cancel()


async def _send_last_snapshot(execution: Execution, plan: Plan) -> VolumeStandby:
    """Sends the final snapshot, once the source node confirms that no task mounts the volumes.

    `stop_mounting_tasks` is not enough: it also returns when the node is briefly marked down, while its tasks write.
    """
    for name in plan.subvolumes:
        if using := [task for found in await execution.planner.listed(name, plan.source) for task in found.used_by]:
            raise FailedPrecondition(plan.what, f"{', '.join(using)} has not stopped", "repeat the command")
    return await _send(execution, plan)


async def _send(execution: Execution, plan: Plan) -> VolumeStandby:
    store = execution.store
    copies = [copy_on(store, name, plan.source) or new_copy(name, plan.source) for name in plan.subvolumes]
    return await send_snapshot(execution.streams, VolumeGroup.from_copies(store, copies), plan.target, what=plan.what)

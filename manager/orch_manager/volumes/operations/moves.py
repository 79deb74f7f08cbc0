"""Moves volumes, and the tasks that mount them, to another node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from orch_manager.authorization.lookup import resolve
from orch_manager.relay.transfer_streams import NodeEnd
from orch_manager.state.task_states import node_is_up
from orch_manager.state.volumes.copies import (
    CURRENT,
    DIVERGED,
    REPLACED,
    STALE,
    actual_state,
    copy_on,
    kept_copies,
    new_copy,
    require_room,
)
from orch_manager.state.volumes.protection import policies_of
from orch_manager.store.tables import StoreReader
from orch_manager.volumes.groups import VolumeGroup
from orch_manager.volumes.operations import planning
from orch_manager.volumes.operations.planning import Plan
from orch_manager.volumes.operations.transfer import Transfer
from orch_manager.volumes.standbys.sending import refresh_during_move, send_snapshot
from orch_model.volumes.protection import is_on_btrfs, pool_problem
from orch_proto import defaults
from orch_proto import node_pb2 as calls
from orch_proto.node_pb2 import ImageTransfer, RelayCall, VolumeReport
from orch_proto.objects_pb2 import Node, VolumeCopy, VolumeStandby
from orch_rpc.errors import (
    FailedPrecondition,
    ResourceExhausted,
    Unavailable,
)
from orch_support.cancellation import first_error_group

#: The most snapshots that a move sends before it stops the tasks. They may write as fast as it sends.
_ROUNDS: Final = 4
#: What is written during such a short round is worth no further one.
_SHORT_ROUND_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class _Copy:
    """One volume of a move, ready at both ends."""

    volume: str
    reader: NodeEnd
    writer: NodeEnd
    size_bytes: int


@dataclass(frozen=True, slots=True)
class _Ends:
    """What a move has prepared."""

    sizes: dict[str, int]
    #: The plain volumes.
    copies: list[_Copy]
    #: How to write each subvolume, once its last snapshot has arrived.
    writes: dict[str, calls.VolumeWriteCall]


class Move(Transfer):
    """Moves one volume with its companions, or all volumes of a node."""

    async def _run(self, context: Any, source: str, target: str) -> None:
        del context
        request = self._request
        if request.kind == request.KIND_EVACUATE:
            await self._evacuate(source)
        else:
            source = source or self._only(await self._nodes_with_data(request.name))
            await self._move(request.name, source, target, force=request.force)

    async def _evacuate(self, source: str) -> None:
        for name in await self._read(planning.movable_volumes, source):
            self._what = f"cannot move volume {name}"
            copy = copy_on(self._store, name, source)
            if copy and copy.state == CURRENT:  # or it moved with another
                try:
                    await self._move(name, source, "", force=False)
                except (FailedPrecondition, ResourceExhausted) as error:
                    if not self._request.force:
                        raise
                    await self._warn(f"{error.what}: {error.why}")

    async def _move(self, name: str, source: str, target: str, *, force: bool, keeps_data: bool = False) -> None:
        """With `keeps_data`, a copy on the target that may have data of its own gets another name."""
        old, new = copy_on(self._store, name, source), copy_on(self._store, name, target)
        is_stale = old is not None and old.state == STALE
        is_replaced = old is not None and old.state in REPLACED
        is_in_place = source == target and not is_replaced and source in await self._nodes_with_data(name)
        has_moved = is_stale and new is not None and new.state == CURRENT
        if is_in_place or has_moved:
            self._streams.say(f"Volume {name} is already on {self._name(target)}.")
            return
        if is_replaced or source == target:
            raise self._no_current_copy(source)
        if await self._read(planning.is_bound_to_node, name, source):
            why = "it belongs to a global service, which has a separate copy on each node"
            raise FailedPrecondition(self._what, why, "export it, and import it with --node NODE --force")
        volumes = await self._read(planning.volumes_to_move, name, source)
        await self._check_access(volumes, source)
        targets = [target] if target else await self._read(self._suitable_targets, volumes, source)
        plan = Plan(self._what, volumes, source, "", force)
        if keeps_data:
            plan = replace(plan, kept=await self._names_for_kept(volumes, target))
            for kept in filter(None, plan.kept.values()):
                await self._read(require_room, kept, plan.what)
        plan = replace(plan, subvolumes=await self._subvolumes(volumes, source))
        with self._volume_locks.operation() as operation_id:
            async with self._leader.snapshot_locks.hold(plan.what, plan.subvolumes), AsyncExitStack() as stack:
                plan, ends = await self._open_move(stack, plan, targets)
                if others := ", ".join(volumes[1:]):
                    self._streams.say(f"Moving {others} too, because the same tasks need it.")
                replaced = await self._stop_mounting_tasks(plan, operation_id)
                sizes = ends.sizes | {copy.volume: await self._copy(plan, copy) for copy in ends.copies}
                writers = [copy.writer for copy in ends.copies]
                if plan.subvolumes:
                    last = await self._send_last_snapshot(plan)
                    writers += await self._stage_snapshot(stack, plan, ends.writes, last.snapshot_id)
                    plan = replace(plan, last_snapshot=last)
                await self._switch(plan, operation_id, writers)
        await self._finish(plan, sizes, replaced)

    async def _subvolumes(self, volumes: Sequence[str], source: str) -> tuple[str, ...]:
        """Returns the volumes that travel as snapshots. The others are packed while their tasks are stopped."""
        wanted = [name for name in volumes if is_on_btrfs(policies_of(self._store, name))]
        if not wanted:
            return ()
        await self._streams.wait_for(source)
        if not node_is_up(self._store.get(Node, source)):
            advice = (
                f"repeat the command when it is ready; to continue from a standby: orch volume failover {wanted[0]}"
            )
            raise Unavailable(self._what, f"node {self._name(source)} is down", advice)
        return tuple(
            [found.name for name in wanted for found in await self._listed(name, source) if found.is_subvolume]
        )

    def _suitable_targets(self, reader: StoreReader, volumes: Sequence[str], source: str) -> list[str]:
        avoided = {resolve(reader, Node, reference).id for reference in self._request.avoided}
        return planning.suitable_targets(reader, self._what, volumes, source, avoided)

    async def _open_move(self, stack: AsyncExitStack, plan: Plan, targets: Sequence[str]) -> tuple[Plan, _Ends]:
        """Measures the volumes and prepares the first target that has room, while the tasks still run."""
        await self._check(replace(plan, target=targets[0]))
        readers: dict[str, NodeEnd] = {}
        reports: dict[str, VolumeReport] = {}
        for name in plan.volumes:
            call = RelayCall(volume_read=calls.VolumeReadCall(name=name, exact=True))
            async with AsyncExitStack() as reading:
                opening = self._streams.open(plan.what, plan.source, call)
                readers[name], reports[name] = await reading.enter_async_context(opening)
                if name not in plan.subvolumes:  # a subvolume is only measured
                    stack.push_async_exit(reading.pop_all())
            listed = await self._listed(name, plan.source)
            if any(actual_state(self._store, plan.source, volume) == DIVERGED for volume in listed):
                raise self._no_current_copy(plan.source)
        sizes = {name: found.size_bytes for name, found in reports.items()}

        async def open_target(attempt: AsyncExitStack, plan: Plan) -> _Ends:
            writes = {name: self._write_call(plan, name, found) for name, found in reports.items()}
            ends = _Ends(sizes, [], {name: writes.pop(name) for name in plan.subvolumes})
            if plan.subvolumes:
                await self._send_ahead(plan, ends)
            for name, write in writes.items():
                write.exact = True
                write.needed_bytes = min(sum(sizes[each] for each in writes), defaults.SIZE_MAX_BYTES)
                ends.copies.append(
                    _Copy(name, readers[name], await self._open_writer(attempt, plan, write), sizes[name])
                )
            return ends

        return await self._open_first(stack, [replace(plan, target=target) for target in targets], open_target)

    def _write_call(self, plan: Plan, name: str, found: VolumeReport) -> calls.VolumeWriteCall:
        there = copy_on(self._store, name, plan.target)
        is_stale = there is not None and there.state == STALE
        # An empty volume is never worth more than old data.
        may_replace = plan.force or name in plan.kept or (is_stale and not found.is_empty)
        return calls.VolumeWriteCall(
            name=name, replace=may_replace, labels=found.labels, keep_as=plan.kept.get(name, "")
        )

    async def _send_ahead(self, plan: Plan, ends: _Ends) -> None:
        """Sends snapshots while the tasks run, until little is left for the time that they are stopped."""
        node = self._name(plan.target)
        if problem := pool_problem(self._store.get(Node, plan.target) or Node()):
            raise FailedPrecondition(plan.what, f"it is on btrfs, and {node} cannot take it: {problem}")
        for write in ends.writes.values():
            listed = await self._listed(write.name, plan.target)
            self._require_replaceable(plan, write, listed, is_empty=all(each.is_empty for each in listed))
        self._streams.say(f"Sending {', '.join(plan.subvolumes)} to {node}")
        clock = self._leader.registry.clock
        for _ in range(_ROUNDS):
            started_s = clock.monotonic_s()
            await self._send_beside_standby(plan)
            if clock.monotonic_s() - started_s < _SHORT_ROUND_S:
                break

    async def _send_beside_standby(self, plan: Plan) -> None:
        """Sends a round, and keeps the standbys fresh meanwhile. It can take hours, in which the source may die."""
        refresh = partial(refresh_during_move, self._leader.registry, self._leader.broker, target=plan.target)
        # The volumes of a group share their snapshot.
        standbys = {name: (copy_on(self._store, name, plan.source) or VolumeCopy()).standby for name in plan.subvolumes}
        one_of_each = {each.snapshot_id: name for name, each in standbys.items() if each.snapshot_id}
        async with first_error_group() as group:
            refreshing = [group.create_task(refresh(name)) for name in one_of_each.values()]
            await self._send(plan)
            for task in refreshing:
                task.cancel()

    async def _send(self, plan: Plan) -> VolumeStandby:
        copies = [copy_on(self._store, name, plan.source) or new_copy(name, plan.source) for name in plan.subvolumes]
        group = VolumeGroup.from_copies(self._store, copies)
        return await send_snapshot(self._streams, group, plan.target, what=plan.what)

    async def _send_last_snapshot(self, plan: Plan) -> VolumeStandby:
        """The node is asked about its tasks, because the wait for them also ends if it counts as down for a moment."""
        for name in plan.subvolumes:
            if using := [task for found in await self._listed(name, plan.source) for task in found.used_by]:
                raise FailedPrecondition(plan.what, f"{', '.join(using)} has not stopped", "repeat the command")
        return await self._send(plan)

    async def _copy(self, plan: Plan, copy: _Copy) -> int:
        """Copies a volume to the target's staging directory, verifies it there, and returns its size."""
        copy.writer.shown = ImageTransfer(volume=copy.volume, peer=self._name(plan.target), total_bytes=copy.size_bytes)
        copy.reader.on_data = copy.writer.write
        await copy.reader.step()
        written = await copy.writer.step(end_of_data=True)
        original = await copy.reader.reports.get()
        await copy.reader.reports.get()  # the empty report that ends the call
        if not original.fingerprint or written.fingerprint != original.fingerprint:
            why = f"the copy on {self._name(plan.target)} differs from the original, so it was discarded"
            raise FailedPrecondition(plan.what, why, "check both disks, and that no other process writes to the volume")
        return written.size_bytes

    async def _names_for_kept(self, volumes: Sequence[str], target: str) -> dict[str, str]:
        """Returns the `Plan.kept` that saves each copy on the target, unless it is stale."""
        now_ms = self._leader.registry.clock.unix_ms()
        names = {}
        for name in volumes:
            with_data = [found for found in await self._listed(name, target) if not found.is_empty]
            if with_data and actual_state(self._store, target, with_data[0]) != STALE:
                names[name] = planning.kept_name(self._store, name, now_ms)
            elif not with_data and name in kept_copies(self._store, target):
                names[name] = ""
        return names

    async def _stage_snapshot(
        self, stack: AsyncExitStack, plan: Plan, writes: Mapping[str, calls.VolumeWriteCall], snapshot_id: str
    ) -> list[NodeEnd]:
        """Has the target make writable copies of a snapshot that it has, ready for the switch."""
        group_id = self._leader.registry.ids.new()
        writers = []
        for name, options in writes.items():
            write = calls.VolumeWriteCall(name=name, keep_as=plan.kept.get(name, ""), group_id=group_id)
            write.group_size = len(writes)
            write.as_subvolume, write.snapshot_id = True, snapshot_id
            write.MergeFrom(options)
            writers.append(await self._open_writer(stack, plan, write))
        for writer in writers:
            await writer.step(end_of_data=True)
        return writers

    def _no_current_copy(self, source: str) -> FailedPrecondition:
        advice = f"to return to its data, export it with --from {self._name(source)}, and import that"
        return FailedPrecondition(self._what, f"node {self._name(source)} has no current copy", advice)

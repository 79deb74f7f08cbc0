"""Moves volumes and their users to another node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from typing import Any

from orch_manager.api.volume_transfers import planning
from orch_manager.api.volume_transfers.planning import Plan
from orch_manager.api.volume_transfers.transfer import Transfer
from orch_manager.authorization.lookup import resolve
from orch_manager.relay.transfer_streams import NodeEnd
from orch_manager.state.volume_copies import (
    CURRENT,
    DIVERGED,
    REPLACED,
    SUPERSEDED,
    actual_state,
    copy_on,
    kept_copies,
    require_room,
)
from orch_manager.store.tables import StoreReader
from orch_proto import defaults
from orch_proto import node_pb2 as calls
from orch_proto.node_pb2 import ImageTransfer, RelayCall, VolumeReport
from orch_proto.objects_pb2 import Node
from orch_rpc.errors import (
    FailedPrecondition,
    ResourceExhausted,
)


@dataclass(frozen=True, slots=True)
class _Copy:
    """One volume of a move, ready at both ends."""

    volume: str
    reader: NodeEnd
    writer: NodeEnd
    size_bytes: int


class Move(Transfer):
    """Moves one volume with its companions, or all volumes of a node."""

    async def _run(self, context: Any, source: str, target: str) -> None:
        del context
        request = self._request
        if request.kind == request.KIND_EVACUATE:
            await self._evacuate(source)
        else:
            source = source or self._only(await self._holders(request.name))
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
        is_superseded = old is not None and old.state == SUPERSEDED
        is_replaced = old is not None and old.state in REPLACED
        is_in_place = source == target and not is_replaced and source in await self._holders(name)
        has_moved = is_superseded and new is not None and new.state == CURRENT
        if is_in_place or has_moved:
            self._streams.say(f"Volume {name} is already on {self._name(target)}.")
            return
        if is_replaced or source == target:
            raise self._no_current_copy(source)
        if await self._read(planning.is_bound_to_node, name, source):
            why = "it belongs to a global service, which has a separate copy on each node"
            raise FailedPrecondition(self._what, why, "export it, and import it with --node NODE --force")
        volumes = await self._read(planning.with_companions, name, source)
        await self._check_access(volumes, source)
        targets = [target] if target else await self._read(self._suitable_targets, volumes, source)
        plan = Plan(self._what, volumes, source, "", force)
        if keeps_data:
            plan = replace(plan, kept=await self._names_for_kept(volumes, target))
            for kept in filter(None, plan.kept.values()):
                await self._read(require_room, kept, plan.what)
        with self._holds.operation() as operation_id:
            async with AsyncExitStack() as stack:
                plan, copies = await self._open_move(stack, plan, targets)
                if others := ", ".join(volumes[1:]):
                    self._streams.say(f"Moving {others} too, because the same tasks need it.")
                replaced = await self._stop_users(plan, operation_id)
                sizes = {copy.volume: await self._copy(plan, copy) for copy in copies}
                await self._switch(plan, operation_id, [copy.writer for copy in copies])
        await self._finish(plan, sizes, replaced)

    def _suitable_targets(self, reader: StoreReader, volumes: Sequence[str], source: str) -> list[str]:
        avoided = {resolve(reader, Node, reference).id for reference in self._request.avoided}
        return planning.suitable_targets(reader, self._what, volumes, source, avoided)

    async def _open_move(self, stack: AsyncExitStack, plan: Plan, targets: Sequence[str]) -> tuple[Plan, list[_Copy]]:
        """Measures the volumes and prepares the first target that has room, while the users still run."""
        await self._check(replace(plan, target=targets[0]))
        sources: dict[str, tuple[NodeEnd, VolumeReport]] = {}
        for name in plan.volumes:
            call = RelayCall(volume_read=calls.VolumeReadCall(name=name, exact=True))
            sources[name] = await stack.enter_async_context(self._streams.open(plan.what, plan.source, call))
            listed = await self._listed(name, plan.source)
            if any(actual_state(self._store, plan.source, volume) == DIVERGED for volume in listed):
                raise self._no_current_copy(plan.source)
        needed_bytes = min(sum(found.size_bytes for _, found in sources.values()), defaults.SIZE_MAX_BYTES)

        async def open_target(attempt: AsyncExitStack, plan: Plan) -> list[_Copy]:
            copies = []
            for name, (reader, found) in sources.items():
                # An empty volume is never worth more than old data.
                there = copy_on(self._store, name, plan.target)
                is_superseded = there is not None and there.state == SUPERSEDED
                may_replace = plan.force or name in plan.kept or (is_superseded and not found.is_empty)
                write = calls.VolumeWriteCall(
                    name=name, exact=True, replace=may_replace, needed_bytes=needed_bytes, labels=found.labels
                )
                write.keep_as = plan.kept.get(name, "")
                copies.append(_Copy(name, reader, await self._open_writer(attempt, plan, write), found.size_bytes))
            return copies

        return await self._open_first(stack, [replace(plan, target=target) for target in targets], open_target)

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
            raise FailedPrecondition(plan.what, why, "check both disks, and that no other program writes to the volume")
        return written.size_bytes

    async def _names_for_kept(self, volumes: Sequence[str], target: str) -> dict[str, str]:
        """Returns the `Plan.kept` that saves each copy on the target, unless it is superseded."""
        now_ms = self._leader.registry.clock.unix_ms()
        names = {}
        for name in volumes:
            with_data = [found for found in await self._listed(name, target) if not found.is_empty]
            if with_data and actual_state(self._store, target, with_data[0]) != SUPERSEDED:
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
            write = calls.VolumeWriteCall(name=name, keep_as=plan.kept.get(name), group_id=group_id)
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

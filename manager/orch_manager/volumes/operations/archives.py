"""Exports a volume to the client, and imports one from it."""

from __future__ import annotations

from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any

from orch_manager.state import task_states
from orch_manager.state.volumes.copies import (
    OUT_OF_USE,
    STALE,
    UNUSED,
    actual_state,
    copy_on,
    lost_copies,
)
from orch_manager.volumes.operations import planning
from orch_manager.volumes.operations.planning import Plan
from orch_manager.volumes.operations.transfer import FORCE_ADVICE, Transfer
from orch_model.volumes.copies import must_keep
from orch_proto import node_pb2 as calls
from orch_proto.node_pb2 import ImageTransfer, RelayCall, RelayOutput, TransferredVolume
from orch_proto.objects_pb2 import Node
from orch_rpc.authorization import current_call
from orch_rpc.errors import (
    Cancelled,
    FailedPrecondition,
    NotFound,
)
from orch_rpc.servers import END_OF_STREAM


class Export(Transfer):
    """Sends a copy as a tar archive."""

    async def _run(self, context: Any, source: str, target: str) -> None:
        del context, target
        source = source or self._only(await self._nodes_with_data(self._request.name))
        name = self._request.name
        node = self._name(source)
        await self._check_access([name], source)
        if self._request.replaced_archive:
            await self._require_in_use(name, source)
        call = RelayCall(volume_read=calls.VolumeReadCall(name=name))
        async with self._streams.open(self._what, source, call) as (reader, found):
            copy = copy_on(self._store, name, source)
            if copy and must_keep(copy.state):
                await self._warn(f"the copy of {name} on {node} is not in use, but may have data that no other has")
            elif copy and copy.state == STALE:
                await self._warn(f"the copy of {name} on {node} is no longer in use, and may be out of date")
            if found.is_empty:
                await self._warn(f"volume {name} on {node} is empty")
            if writers := await self._read(planning.writers, name, source):
                await self._warn(
                    f"{planning.names(writers)} can write to {name} during the export, so the archive may be "
                    "inconsistent; stop it first, or use the database's own backup tool"
                )
            reader.shown = ImageTransfer(volume=name, total_bytes=found.size_bytes)
            reader.on_data = lambda data: self._streams.send(RelayOutput(data=data))
            packed = await reader.step()
            await reader.reports.get()
        await self._warn(*packed.warnings)
        result = TransferredVolume(name=name, source=node, size_bytes=packed.size_bytes)
        await self._streams.send(RelayOutput(transferred=result))

    async def _require_in_use(self, name: str, source: str) -> None:
        """Only a copy in use may replace an archive. The advice to save a diverged copy always names one file."""
        listed = await self._listed(name, source) or [calls.LocalVolume(name=name)]
        if actual_state(self._store, source, listed[0]) in OUT_OF_USE:
            why = (
                f"its copy on {self._name(source)} is out of use, and {self._request.replaced_archive} exists, "
                "which may be all that is left of other data"
            )
            raise FailedPrecondition(self._what, why, "choose another name, or remove the file")


class Import(Transfer):
    """Fills a volume from a tar archive."""

    async def _plan_import(self, source: str, target: str) -> Plan:
        name = self._request.name
        data_nodes = await self._nodes_with_data(name)
        if source and source not in data_nodes:
            raise NotFound(self._what, f"node {self._name(source)} has no current copy", "see `orch volume ls`")
        if not source and data_nodes:
            option = "--replaces" if target else "--node"
            source = target if target in data_nodes else self._only(data_nodes, option)
        lost = next((copy.node_id for copy in lost_copies(self._store, name)), "")
        if not source and not target:
            suitable = await self._read(planning.suitable_targets, self._what, [name], lost)
            if lost:
                suitable = await self._read(planning.beside_companions, [name], lost, suitable)
            own = self._own_node()
            target = own if own in suitable else suitable[0]
        plan = Plan(self._what, (name,), source or target, target or source, self._request.force, is_import=True)
        await self._read(planning.check_replaceable, plan)  # before any advice to add --force
        if not target:
            await self._read(planning.check_default_target, plan)
        copy = copy_on(self._store, name, plan.source)
        is_unused = copy is not None and copy.state == UNUSED
        replaces_other_data = plan.source != plan.target and not is_unused
        if replaces_other_data and not plan.force:
            why = f"its data is on {self._name(plan.source)}, and the import would replace that copy"
            raise FailedPrecondition(self._what, why, FORCE_ADVICE)
        if not task_states.node_is_up(self._store.get(Node, plan.target)):
            advice = "to restore the volume on another node, add --node NODE --force"
            raise FailedPrecondition(self._what, f"node {self._name(plan.target)} is down", advice)
        await self._check(plan)
        await self._check_companions(plan)
        if lost:
            await self._read(planning.check_target, replace(plan, source=lost))
        return plan

    def _own_node(self) -> str:
        return current_call().caller.forwarded_by or self._leader.node_id

    async def _run(self, context: Any, source: str, target: str) -> None:
        plan = await self._plan_import(source, target)
        (name,) = plan.volumes
        await self._warn_of_standbys(plan)
        with self._volume_locks.operation() as operation_id:
            async with AsyncExitStack() as stack:
                writer = await self._open_writer(stack, plan, calls.VolumeWriteCall(name=name, replace=plan.force))
                if not plan.force:  # nothing uses it, and nothing should begin to
                    await self._volume_locks.take(plan, operation_id)
                writer.shown = ImageTransfer(volume=name, peer=self._name(plan.target))
                await self._streams.send(RelayOutput(ready=True))
                while (message := await context.read()) is not END_OF_STREAM and not message.input.end_of_data:
                    await writer.write(message.input.data)
                if message is END_OF_STREAM:
                    raise Cancelled(self._what, "the client disconnected during the upload")
                staged = await writer.step(end_of_data=True)
                # The tasks have run until now, so a bad archive has cost no downtime.
                await self._check(plan)
                replaced = await self._stop_mounting_tasks(plan, operation_id)
                is_empty = plan.source != plan.target and await self._is_unused_and_empty(name, plan.source)
                await self._switch(plan, operation_id, [writer], is_source_empty=is_empty)
        await self._finish(plan, {name: staged.size_bytes}, replaced)

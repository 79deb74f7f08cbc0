"""Exports a volume to the client as a tar archive, and imports one from it. Both end if the client disconnects."""

from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any

from orch_manager.relay.transfer_streams import TransferStreams
from orch_manager.state.volumes.copies import OUT_OF_USE, STALE, UNUSED, actual_state, copies_of, copy_on, lost_copies
from orch_manager.volumes import mounts, placement
from orch_manager.volumes.operations import planning
from orch_manager.volumes.operations.execution import Execution
from orch_manager.volumes.operations.planner import FORCE_ADVICE, Planner
from orch_manager.volumes.operations.planning import Plan
from orch_model.volumes.copies import must_keep
from orch_proto import node_pb2 as calls
from orch_proto.node_pb2 import Progress, RelayCall, RelayOutput, TransferredVolume
from orch_proto.objects_pb2 import Operation
from orch_rpc.authorization import current_call
from orch_rpc.errors import Cancelled, FailedPrecondition, NotFound, OrchError
from orch_rpc.servers import END_OF_STREAM


async def export(planner: Planner, streams: TransferStreams) -> None:
    """Sends a copy of a volume to the client. An export changes nothing, so it is not an operation."""

    async def warn(text: str) -> None:
        await streams.send(RelayOutput(warning=text))

    await planner.check_request()
    name = planner.request.name
    source = planner.source or planner.only_node(await planner.nodes_with_data(name))
    node = planner.node_name(source)
    if planner.request.replaced_archive:
        await _require_in_use(planner, source)
    call = RelayCall(volume_read=calls.VolumeReadCall(name=name))
    async with streams.open(planner.what, source, call) as (reader, found):
        copy = copy_on(planner.store, name, source)
        if copy and must_keep(copy.state):
            await warn(f"the copy of {name} on {node} is not in use, but may have data that no other has")
        elif copy and copy.state == STALE:
            await warn(f"the copy of {name} on {node} is no longer in use, and may be out of date")
        if found.is_empty:
            await warn(f"volume {name} on {node} is empty")
        if writers := await planner.read(mounts.writers, name, source):
            await warn(
                f"{mounts.names(writers)} can write to {name} during the export, so the archive may be "
                "inconsistent; stop it first, or use the database's own backup tool"
            )
        reader.shown = Progress(volume=name, total_bytes=found.size_bytes)
        reader.on_data = lambda data: streams.send(RelayOutput(data=data))
        packed = await reader.step()
        await reader.reports.get()
    for warning in packed.warnings:
        await warn(warning)
    await streams.send(RelayOutput(transferred=TransferredVolume(name=name, source=node, size_bytes=packed.size_bytes)))


async def _require_in_use(planner: Planner, source: str) -> None:
    """Refuses to overwrite an archive with a copy that is out of use.

    The advice on how to save a diverged copy always names the same file, which may have an earlier diverged copy.
    """
    request = planner.request
    listed = await planner.listed(request.name, source) or [calls.LocalVolume(name=request.name)]
    if actual_state(planner.store, source, listed[0]) in OUT_OF_USE:
        why = (
            f"its copy on {planner.node_name(source)} is out of use, and {request.replaced_archive} exists, "
            "which may be all that is left of other data"
        )
        raise FailedPrecondition(planner.what, why, "choose another name, or remove the file")


async def plan_import(planner: Planner) -> Plan:
    """Plans an import: chooses the node that gets the data, and the copy that the data replaces."""
    name, what = planner.request.name, planner.what
    source, target = planner.source, planner.target
    is_used = any(copy.state != UNUSED for copy in copies_of(planner.store, name))
    if is_used and planner.request.HasField("new_volume"):
        raise FailedPrecondition(what, "it already exists", "deploy again to use the data that it has")
    data_nodes = await planner.nodes_with_data(name)
    if source and source not in data_nodes:
        raise NotFound(what, f"node {planner.node_name(source)} has no current copy", "see `orch volume ls`")
    if not source and data_nodes:
        option = "--replaces" if target else "--node"
        source = target if target in data_nodes else planner.only_node(data_nodes, option)
    lost = next((copy.node_id for copy in lost_copies(planner.store, name)), "")
    if not source and not target:
        suitable = await planner.read(placement.suitable_targets, what, [name], lost)
        if lost:
            suitable = await planner.read(placement.targets_with_other_volumes, [name], lost, suitable)
        own = current_call().caller.forwarded_by or planner.leader.node_id
        target = own if own in suitable else suitable[0]
    plan = Plan(what, (name,), source or target, target or source, kind=Operation.KIND_IMPORT)
    plan = replace(plan, force=planner.request.force, is_target_chosen=not planner.target)
    await planner.read(planning.check_replaceable, plan)  # before any advice to add --force
    if not target:
        await planner.read(planning.check_default_target, plan)
    copy = copy_on(planner.store, name, plan.source)
    is_unused = copy is not None and copy.state == UNUSED
    replaces_other_data = plan.source != plan.target and not is_unused
    if replaces_other_data and not plan.force:
        why = f"its data is on {planner.node_name(plan.source)}, and the import would replace that copy"
        raise FailedPrecondition(what, why, FORCE_ADVICE)
    if not planner.is_up(plan.target):
        advice = "to restore the volume on another node, add --node NODE --force"
        raise FailedPrecondition(what, f"node {planner.node_name(plan.target)} is down", advice)
    await planner.check(plan)
    await planner.check_other_volumes(plan)
    if lost:
        await planner.read(planning.check_target, replace(plan, source=lost))
    planner.warn_of_standbys(plan)
    return plan


async def execute_import(execution: Execution, plan: Plan, *, context: Any) -> None:
    """Receives an archive from the client's call `context`, and replaces the volume's data with it."""
    (name,) = plan.volumes
    new = execution.planner.request.new_volume
    call = calls.VolumeWriteCall(name=name, replace=plan.force, labels=new.labels, as_subvolume=new.on_btrfs)
    async with AsyncExitStack() as stack:
        writer = await execution.open_writer(stack, plan, call)
        if not plan.force:  # No task uses the volume, and none should start to.
            await execution.lock(plan)
        writer.shown = Progress(volume=name, peer=execution.planner.node_name(plan.target))
        await execution.streams.send(RelayOutput(ready=True))
        while (message := await context.read()) is not END_OF_STREAM and not message.input.end_of_data:
            await writer.write(message.input.data)
        if message is END_OF_STREAM:
            raise Cancelled(plan.what, "the client disconnected during the upload")
        staged = await writer.step(end_of_data=True)
        # The tasks have run until now, so a bad archive has cost no downtime.
        await execution.planner.check(plan)
        await execution.stop_mounting_tasks(plan)
        is_empty = plan.source != plan.target and await _is_unused_and_empty(execution.planner, name, plan.source)
        await execution.switch(plan, [writer], is_source_empty=is_empty)
    await execution.finish(plan, {name: staged.size_bytes})


async def _is_unused_and_empty(planner: Planner, name: str, node_id: str) -> bool:
    copy = copy_on(planner.store, name, node_id)
    if copy is None or copy.state != UNUSED:
        return False
    try:
        return not await planner.has_data(name, node_id)
    except OrchError:
        return False

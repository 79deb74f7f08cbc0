"""Plans the web UI's actions that restore or fail over a volume, remove a node, or stop or start a stack."""

import asyncio
from collections.abc import AsyncGenerator
from functools import partial
from typing import Final

from orch import Client, FailedPrecondition, NotFound, Notice, TransferProgress, WriteResult
from orch_docker.documents import Json
from orch_gateway.web.calls import Call, Route
from orch_gateway.web.proposals import Proposal, Target, flags
from orch_model.backups.times import backup_time
from orch_model.volumes.copies import is_from_before_restore
from orch_proto.control_pb2 import OperationPlan, PlanStackResponse
from orch_proto.objects_pb2 import Node, Volume
from orch_proto.specs_pb2 import VolumeSpec

_PROGRESS_S: Final = 0.5


async def read_volume(call: Call) -> Target:
    """Returns a `Target` that has only the name of the action's volume.

    Its spec is empty, so only the action's plan can reveal that the volume has changed since a preview.
    """
    return Target(call.text("name"), Volume(), VolumeSpec())


async def restore_volume(call: Call, target: Target) -> Proposal:
    """Plans the restore of a volume from its newest backup, or from the backup whose time is in `at`."""
    copies = await call.client.volumes.recorded()
    if all(copy.name != target.name for copy in copies):
        raise NotFound(f"cannot restore volume {target.name}", "it was not found", "look for it under Volumes")
    plan = await call.client.volumes.plan_restore(target.name, at=call.integer("at"))
    first = plan.volumes[0]
    moment = backup_time(first.backup_time_unix_ms)
    rows = [
        {"name": each.name, "size": each.size_bytes, "oldNode": each.source, "isReplaced": bool(each.kept_as)}
        for each in plan.volumes
    ]
    restore = {"at": first.backup_time_unix_ms, "node": first.target, "volumes": rows}
    # After a restore in place, the plan is the same as before. Only the copy that the restore has kept shows that it
    # happened, so that goes into the terms and prevents a repeat.
    kept = sorted(copy.name for copy in copies if is_from_before_restore(copy.name))

    async def run() -> AsyncGenerator[Json]:
        return _restore(call.client, plan)

    return Proposal(
        ["volume", "restore", target.name, "--at", moment, "--node", first.target],
        PlanStackResponse(warnings=plan.warnings),
        run,
        [f"whatever was written to {', '.join(each.name for each in plan.volumes)} after the backup will be missing"],
        {"restore": restore | {"stopped": list(plan.stopped), "times": list(plan.backup_times_unix_ms)}},
        terms=[restore, list(plan.stopped), kept],
    )


async def _restore(client: Client, plan: OperationPlan) -> AsyncGenerator[Json]:
    """Starts a plan's restore, and yields its progress and then its warnings. The restore outlives the generator."""
    progress: Json = {}
    notices: list[Notice] = []

    def advance(report: TransferProgress) -> None:
        if report.operation_id:
            progress["step"] = "Preparing the node"
        elif report.counts is not None:
            progress.update(done=report.counts.done_bytes, total=report.counts.total_bytes)
        else:
            progress.clear()
            progress["step"] = report.message

    first = plan.volumes[0]
    restore = client.with_notices(notices.append).volumes.restore(
        first.name,
        at=first.backup_time_unix_ms,
        node=first.target,
        confirmed=[each.name for each in plan.volumes],
        on_progress=advance,
    )
    following = asyncio.create_task(restore)
    try:
        while not following.done():
            if progress:  # The dialog then says that it may be closed, so the operation must have started.
                yield {"progress": progress}
            await asyncio.wait([following], timeout=_PROGRESS_S)
    finally:
        following.cancel()
    following.result()
    yield {"warnings": [notice.what for notice in notices if notice.is_warning]}


async def fail_over_volume(call: Call, target: Target) -> Proposal:
    """Plans the failover of a volume to the snapshot that its standby has now."""
    volumes = call.client.volumes
    if all(copy.name != target.name for copy in await volumes.recorded()):
        raise NotFound(f"cannot fail over volume {target.name}", "it was not found", "look for it under Volumes")
    plan = await volumes.plan_failover(target.name)
    names = ", ".join(each.name for each in plan.volumes)

    async def run() -> WriteResult[Volume]:
        notices: list[Notice] = []
        await call.client.with_notices(notices.append).volumes.fail_over(
            target.name, snapshot_id=plan.snapshot_id, confirmed=[each.name for each in plan.volumes]
        )
        return WriteResult(target.item, tuple(notice.what for notice in notices if notice.is_warning))

    return Proposal(
        ["volume", "failover", target.name],
        PlanStackResponse(warnings=plan.warnings),
        run,
        [f"whatever was written to {names} after the snapshot will be missing"] if plan.snapshot_id else [],
        {"summary": plan.summary},
        terms=[plan.snapshot_id, plan.volumes[0].target, names],
    )


async def remove_node(call: Call, target: Target) -> Proposal:
    """Plans the removal of a node that is down, with force if the node is a manager or holds data."""
    nodes = call.client.nodes
    node = target.item
    try:
        plan = await nodes.plan_removal(node.id, if_down=True)
        force = False
    except FailedPrecondition:
        plan = await nodes.plan_removal(node.id, if_down=True, force=True)
        force = True
    backups = await _last_backups(call.client)

    async def run() -> WriteResult[Node]:
        return WriteResult(node, await nodes.remove(node.id, if_down=True, force=force))

    return Proposal(
        ["node", "rm", *flags(force=force), target.name],
        PlanStackResponse(warnings=plan.warnings),
        run,
        list(plan.losses),
        {"lost": [{"name": name, "backup": backups.get(name, 0)} for name in plan.lost_volumes]},
        # Include when the node went down: if it was back for a while after the preview, it may have newer data.
        terms=[node.status.since_unix_ms, list(plan.losses), list(plan.warnings)],
    )


async def stop_or_start_stack(call: Call, target: Target, *, stop: bool) -> Proposal:
    """Plans stopping or starting all services of a stack."""
    stacks = call.client.stacks
    plan = await stacks.plan_stop_or_start(target.name, stop=stop)
    return Proposal(
        ["stack", "stop" if stop else "start", target.name],
        plan,
        partial(stacks.stop if stop else stacks.start, target.name, wait=False),
        terms=[change.name for change in plan.changes],
    )


async def _last_backups(client: Client) -> dict[str, int]:
    return {copy.name: copy.last_backup_unix_ms for copy in await client.volumes.recorded() if copy.last_backup_unix_ms}


async def _backups(call: Call) -> AsyncGenerator[Json]:
    """Yields the names of the volumes that have a backup, without asking any node or the backup target."""
    yield {"volumes": sorted(await _last_backups(call.client))}


ROUTES: Final = (Route("volumes.backups", _backups),)

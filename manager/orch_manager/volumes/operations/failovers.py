"""Switches volumes to their standby. See decision 108.

If the volumes' node still has their data, that is a move, which loses nothing. Otherwise the standby's snapshot is
promoted, and the writes since that snapshot are missing.
"""

from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from enum import Enum, auto
from functools import partial

from orch_manager.state.volumes.copies import CURRENT, LOST, copies_of, copy_on, known_state, node_name
from orch_manager.state.volumes.protection import has_standby, policies_of
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_manager.volumes import mounts, placement
from orch_manager.volumes.backups.records import record_of
from orch_manager.volumes.groups import volume_group
from orch_manager.volumes.operations import planning
from orch_manager.volumes.operations.execution import Execution, is_leased, require_consent, start_operation
from orch_manager.volumes.operations.moves import execute_move, plan_move_between
from orch_manager.volumes.operations.planner import LeaderParts, Planner
from orch_manager.volumes.operations.planning import Plan
from orch_manager.volumes.standbys.groups import ADD_STANDBY_ADVICE
from orch_manager.volumes.standbys.sending import list_snapshots
from orch_manager.volumes.standbys.snapshots import origin_of
from orch_model.backups.repositories import repository_of
from orch_model.backups.times import backup_time
from orch_model.services.modes import is_standalone
from orch_proto.control_pb2 import VolumeTransfer
from orch_proto.node_pb2 import VolumeWriteCall
from orch_proto.objects_pb2 import Node, Operation, VolumeCopy, VolumeStandby
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound, OrchError, SourceUnreadable


async def fail_over(leader: LeaderParts, volume: str, snapshot_id: str) -> None:
    """Fails a volume's group over on the leader's own initiative, and does not wait for the tasks to start.

    Args:
        leader: the manager's parts.
        volume: any volume of the group.
        snapshot_id: the only snapshot that may be promoted.

    Raises:
        OrchError: the tasks could not run on the standby's node, or the failover was interrupted.
    """

    async def attempt(*, skip_move: bool) -> None:
        request = VolumeTransfer(kind=VolumeTransfer.KIND_FAILOVER, name=volume, snapshot_id=snapshot_id)
        request.skip_move = skip_move
        planner = Planner(leader, request)
        plan = await planner.plan(plan_failover)
        if plan.kind == Operation.KIND_MOVE:
            run = await start_operation(planner, plan, execute_move)
        elif why := await planner.read(placement.failover_obstacle, plan.volumes, plan.source, plan.target):
            raise FailedPrecondition(plan.what, why, f"to continue anyway: orch volume failover {volume}")
        else:
            run = await start_operation(planner, plan, execute_failover)
        await run.wait()

    try:
        await attempt(skip_move=False)
    except SourceUnreadable:
        await attempt(skip_move=True)


def standby_group(reader: StoreReader, what: str, volume: str) -> list[VolumeCopy]:
    """Returns a volume's current or lost copy, followed by the members of its group that are in the same snapshot.

    Raises:
        OrchError: the volume has no standby.
    """
    known = copies_of(reader, volume)
    if not known:
        raise NotFound(what, "no node has it", "`orch volume ls` lists the volumes")
    copies = [copy for copy in known if known_state(copy) in (CURRENT, LOST)]
    if len(copies) != 1:
        raise FailedPrecondition(what, "it does not have exactly one current copy", "see orch volume ls")
    (named,) = copies
    if not has_standby(reader, named):
        if policies_of(reader, volume).standby_ms:
            why = "no node of the cluster has received a snapshot of it"
            raise FailedPrecondition(what, why, "`orch status` says why, and how else to continue")
        raise FailedPrecondition(what, "it has no standby", ADD_STANDBY_ADVICE)

    def is_in_snapshot(copy: VolumeCopy) -> bool:
        is_same = (copy.standby.node_id, copy.standby.snapshot_id) == (named.standby.node_id, named.standby.snapshot_id)
        return is_same and known_state(copy) in (CURRENT, LOST)

    return [named, *(copy for copy in volume_group(reader, named, is_in_snapshot).copies if copy.id != named.id)]


class _Answer(Enum):
    """What a node says when it is asked for some volumes."""

    HAS_DATA = auto()
    LACKS_DATA = auto()
    #: The node does not answer. It may still count as up, if it has only just been cut off.
    NONE = auto()


async def plan_failover(planner: Planner) -> Plan:
    """Plans the failover of a volume and its group: a move to the standby if possible, or else a promotion."""
    what = planner.what
    if planner.source or planner.target:
        raise InvalidArgument(what, "a failover always goes to the standby", "name no node")
    copies = await planner.read(standby_group, what, planner.request.name)
    source, target = copies[0].node_id, copies[0].standby.node_id
    old, new = planner.node_name(source), planner.node_name(target)
    volumes = tuple(copy.volume for copy in copies)
    await planner.check_access(volumes, source)
    await planner.leader.broker.wait_for(target)
    if not planner.is_up(target):
        why = f"its standby is on {new}, which is down"
        raise FailedPrecondition(what, why, "repeat the command when that node is ready: orch node ls")
    answer = await _ask_for_data(planner, source, volumes)
    if answer is _Answer.HAS_DATA and not planner.request.skip_move:
        move = await plan_move_between(planner, source, target, keeps_data=True)
        return replace(move, summary=f"{old} answers, so this is a move to the standby on {new}.")
    standby = await _present_snapshot(planner, copies)
    plan = Plan(
        what,
        volumes,
        source,
        target,
        kind=Operation.KIND_FAILOVER,
        force=True,
        kept=await planner.names_for_kept(volumes, target),
        subvolumes=volumes,
        backup_time_unix_ms=standby.taken_at_unix_ms,
        snapshot_id=standby.snapshot_id,
        loses_writes=standby != copies[0].standby or not _loses_nothing(planner.store, copies),
    )
    await planner.check(plan)
    planner.warnings += await planner.read(_warnings, plan)
    sentences = [f"The standby on {new} is from {backup_time(plan.backup_time_unix_ms)}."]
    if plan.loses_writes:
        sentences += _describe_loss(planner, plan, answer)
    else:
        sentences.append(f"{old} sent it after it had stopped its tasks. Nothing is lost.")
    return replace(plan, summary=" ".join(sentences))


async def _ask_for_data(planner: Planner, node_id: str, volumes: Sequence[str]) -> _Answer:
    for _ in range(2):  # The node's daemon may restart during the first attempt.
        await planner.leader.broker.wait_for(node_id)
        if not planner.is_up(node_id):
            break
        if (planner.store.get(Node, node_id) or Node()).description.pool_failure:
            return _Answer.LACKS_DATA
        with suppress(OrchError):
            listings = [await planner.listed(name, node_id) for name in volumes]
            has_data = all(listed and not listed[0].is_missing for listed in listings)
            return _Answer.HAS_DATA if has_data else _Answer.LACKS_DATA
    return _Answer.NONE


async def _present_snapshot(planner: Planner, copies: Sequence[VolumeCopy]) -> VolumeStandby:
    """Returns the snapshot to promote: the recorded one, or a newer one that has replaced it on the standby's node.

    The record is out of date if the managers have been restored from a backup.
    """
    recorded = copies[0].standby
    streams = planner.leader.new_streams()
    volumes = [copy.volume for copy in copies]
    listed = await streams.run_unattended(list_snapshots(streams, planner.what, recorded.node_id, volumes))
    common = set.intersection(*listed.values())
    origins = {each: origin for each in common if (origin := origin_of(each))}
    newest = max((each for each, origin in origins.items() if origin.node_id == copies[0].node_id), default="")
    if recorded.snapshot_id in common or newest < recorded.snapshot_id:
        return recorded
    return VolumeStandby(
        node_id=recorded.node_id, snapshot_id=newest, taken_at_unix_ms=origins[newest].taken_at_unix_ms
    )


def _warnings(reader: StoreReader, plan: Plan) -> list[str]:
    """Warns of any task that would still wait after a promotion, even a job or a reader, and of a newer backup."""
    source = node_name(reader, plan.source)
    warnings = []
    try:
        planning.check_target(reader, plan)
    except FailedPrecondition as error:
        warnings.append(error.why)
    needed = mounts.other_volumes(reader, plan.volumes, plan.source)
    if left := ", ".join(name for name in needed if _is_on(reader, name, plan.source)):
        warnings.append(f"the same tasks also need {left} from {source}")
    warnings += [
        f"container {task.service_name} cannot leave {source}; afterwards, remove it and run it again"
        for task in filter(is_standalone, mounts.dependents(reader, plan.volumes, plan.source))
    ]
    saved_ms = record_of(reader, repository_of(plan.volumes[0])).last.time_unix_ms
    if plan.loses_writes and saved_ms > plan.backup_time_unix_ms:
        warnings.append(f"the backup of {backup_time(saved_ms)} is newer; see orch volume restore")
    return warnings


def _describe_loss(planner: Planner, plan: Plan, answer: _Answer) -> list[str]:
    """Returns sentences that say what has happened to the source, and what a promotion loses."""
    node = planner.store.get(Node, plan.source)
    name = planner.node_name(plan.source)
    missing = f"What was written to {', '.join(plan.volumes)} after the snapshot will be missing."
    diverged = f"It stays on {name}, in a diverged copy."
    fenced = "The failover waits until its tasks can no longer answer." if is_leased(planner.store, plan) else ""
    if node is None:
        return [f"{name} has been removed.", missing]
    if answer is _Answer.LACKS_DATA and node.description.pool_failure:
        stopped = "Its tasks are stopped first. If the disk keeps them from stopping, they may still be serving."
        return [f"{name} is up, but {node.description.pool_failure}.", missing, diverged, fenced or stopped]
    if answer is _Answer.LACKS_DATA:
        return [f"{name} is up, but does not find the data on its disk.", missing]
    if answer is _Answer.HAS_DATA:
        return [f"{name} is up, but could not send its data.", missing, diverged]
    registry = planner.leader.registry
    if (silence_s := registry.liveness.known_silence_s(node.id, registry.clock.monotonic_s())) is None:
        state = f"{name} has been down since {backup_time(node.status.since_unix_ms)}."
    else:
        state = f"{name} was last heard at {backup_time(registry.clock.unix_ms() - int(1000 * silence_s))}."
    serving = "If it is only cut off, its tasks may still be serving: switch it off first."
    return [state, missing, diverged, fenced or serving]


async def execute_failover(execution: Execution, plan: Plan) -> None:
    """Waits until the source's leases have ended, and then makes the standby's snapshot the current copy."""
    planner, leader = execution.planner, execution.planner.leader
    async with (
        leader.snapshot_locks.take_over(plan.volumes),
        leader.registry.leases.end(plan.volumes),
        AsyncExitStack() as stack,
    ):
        await execution.write(plan, partial(_record_snapshot, plan))
        labels = {name: policies_of(execution.store, name).annotations.labels for name in plan.volumes}
        writes = {name: VolumeWriteCall(replace=True, labels=labels[name]) for name in plan.volumes}
        writers = await execution.stage_snapshot(stack, plan, writes, plan.snapshot_id)
        if (
            not planner.request.skip_move
            and await _ask_for_data(planner, plan.source, plan.volumes) is _Answer.HAS_DATA
        ):
            why = f"{planner.node_name(plan.source)} answers again"
            raise FailedPrecondition(plan.what, why, "to move the volume without any loss, repeat the command")
        # The end of a lease takes a while, in which a node that was shut down may have run again.
        if not _loses_nothing(execution.store, await planner.read(standby_group, plan.what, plan.volumes[0])):
            require_consent(planner, plan)
        await execution.stop_mounting_tasks(plan)
        await execution.switch(plan, writers)
    await execution.finish(plan, {})


def _record_snapshot(plan: Plan, transaction: Transaction) -> None:
    """Corrects the copies' records, if `_present_snapshot` has found a newer snapshot than theirs."""
    for stored in filter(None, (copy_on(transaction, name, plan.source) for name in plan.volumes)):
        if stored.standby.node_id == plan.target and stored.standby.snapshot_id < plan.snapshot_id:
            copy = copy_of(stored)
            copy.standby.CopyFrom(VolumeStandby(node_id=plan.target, snapshot_id=plan.snapshot_id))
            copy.standby.taken_at_unix_ms = plan.backup_time_unix_ms
            transaction.update(copy)


def _loses_nothing(reader: StoreReader, copies: Sequence[VolumeCopy]) -> bool:
    """Returns whether the node sent the standby's snapshot when it shut down, and has not run since.

    Managers that have been restored from a backup cannot know whether the node has run since.
    """
    node = reader.get(Node, copies[0].node_id) or Node()
    return not node.status.restored and all(copy.standby.is_final for copy in copies)


def _is_on(reader: StoreReader, volume: str, node_id: str) -> bool:
    return any(copy.node_id == node_id and copy.state in (CURRENT, LOST) for copy in copies_of(reader, volume))

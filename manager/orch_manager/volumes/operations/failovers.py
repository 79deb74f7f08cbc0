"""Switches volumes to their standby: a restore from its snapshot, or a move if their node answers. See decision 108."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import replace
from enum import Enum, auto
from typing import Any

from orch_manager.errors import translate_errors
from orch_manager.relay.transfer_streams import TransferStreams
from orch_manager.state.task_states import node_is_up
from orch_manager.state.volumes.copies import CURRENT, LOST, copies_of, known_state, node_name
from orch_manager.state.volumes.protection import has_standby, policies_of
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.backups.records import record_of
from orch_manager.volumes.groups import volume_group
from orch_manager.volumes.operations import planning
from orch_manager.volumes.operations.moves import Move
from orch_manager.volumes.operations.planning import Plan
from orch_manager.volumes.operations.transfer import LeaderParts
from orch_manager.volumes.standbys.sending import list_snapshots
from orch_manager.volumes.standbys.snapshots import origin_of
from orch_model.backups.repositories import repository_of
from orch_model.backups.times import backup_time
from orch_model.services.modes import is_standalone
from orch_proto.control_pb2 import RestorePlan, VolumeTransfer
from orch_proto.node_pb2 import TransferredVolume, VolumeWriteCall
from orch_proto.objects_pb2 import Node, VolumeCopy, VolumeStandby
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound, OrchError


async def fail_over(parts: LeaderParts, volume: str, *, snapshot_id: str = "") -> list[TransferredVolume]:
    """Switches a volume's group to its standby without a client, and does not wait for the tasks to start.

    Args:
        parts: the leader.
        volume: any volume of the group.
        snapshot_id: accept only this snapshot.

    Raises:
        OrchError: the tasks could not run there, or the failover was interrupted.
    """
    request = VolumeTransfer(
        kind=VolumeTransfer.KIND_FAILOVER, name=volume, snapshot_id=snapshot_id, force=not snapshot_id
    )
    streams = TransferStreams(parts.registry, parts.broker)
    async with aclosing(streams.run(_Unattended(parts, streams, request).run(None))) as outputs:
        return [output.transferred async for output in outputs if output.HasField("transferred")]


def standby_group(reader: StoreReader, what: str, volume: str) -> list[VolumeCopy]:
    """Returns a volume's current or lost copy, followed by the members of its group that are in the same snapshot.

    Raises:
        OrchError: it has no standby.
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
        advice = "add `x-orch: {standby: 1m}` to the volume in its stack file, and deploy that"
        raise FailedPrecondition(what, "it has no standby", advice)

    def is_in_snapshot(copy: VolumeCopy) -> bool:
        is_same = (copy.standby.node_id, copy.standby.snapshot_id) == (named.standby.node_id, named.standby.snapshot_id)
        return is_same and known_state(copy) in (CURRENT, LOST)

    return [named, *(copy for copy in volume_group(reader, named, is_in_snapshot).copies if copy.id != named.id)]


class _Answer(Enum):
    """What a node says about some volumes."""

    HAS_DATA = auto()
    LACKS_DATA = auto()
    #: It may still count as up, if it has only just been cut off.
    NONE = auto()


class Failover(Move):
    """Switches a volume and its companions to their standby."""

    async def _run(self, context: Any, source: str, target: str) -> None:
        del context
        if source or target:
            raise InvalidArgument(self._what, "a failover always goes to the standby", "name no node")
        copies = await self._read(standby_group, self._what, self._request.name)
        source, standby = copies[0].node_id, copies[0].standby
        volumes = tuple(copy.volume for copy in copies)
        await self._check_access(volumes, source)
        await self._streams.wait_for(standby.node_id)
        if not node_is_up(self._store.get(Node, standby.node_id)):
            why = f"its standby is on {self._name(standby.node_id)}, which is down"
            raise FailedPrecondition(self._what, why, "repeat the command when that node is ready: orch node ls")
        answer = await self._ask_for_data(source, volumes)
        if answer is _Answer.HAS_DATA:
            await self._move_to_standby(source, standby.node_id)
            return
        copies = await self._with_present_snapshot(copies)
        standby = copies[0].standby
        plan = Plan(
            self._what,
            volumes,
            source,
            standby.node_id,
            force=True,
            is_import=True,
            backup_time_unix_ms=standby.taken_at_unix_ms,
            snapshot_id=standby.snapshot_id,
            subvolumes=volumes,
        )
        plan = replace(plan, kept=await self._names_for_kept(volumes, plan.target))
        await self._check(plan)
        await self._check_obstacles(plan)
        await self._promote(plan, copies, answer)

    async def _with_present_snapshot(self, copies: list[VolumeCopy]) -> list[VolumeCopy]:
        """Managers that come from a backup have the record of a snapshot that later ones have replaced."""
        recorded = copies[0].standby
        listed = await list_snapshots(self._streams, self._what, recorded.node_id, [copy.volume for copy in copies])
        common = set.intersection(*listed.values())
        origins = {each: origin for each in common if (origin := origin_of(each))}
        own = [each for each, origin in origins.items() if origin.node_id == copies[0].node_id]
        newest = max(own, default="")
        if recorded.snapshot_id in common or newest < recorded.snapshot_id:
            return copies
        standby = VolumeStandby(node_id=recorded.node_id, snapshot_id=newest)
        standby.taken_at_unix_ms = origins[newest].taken_at_unix_ms
        await self._correct_record(copies, standby)
        return [_with_standby(copy, standby) for copy in copies]

    async def _correct_record(self, copies: Sequence[VolumeCopy], standby: VolumeStandby) -> None:
        def write(transaction: Transaction) -> None:
            for copy in copies:
                if transaction.get(VolumeCopy, copy.id) != copy:
                    raise FailedPrecondition(self._what, "its record has changed meanwhile", "repeat the command")
                transaction.update(_with_standby(copy, standby))

        with translate_errors(self._what):
            await self._store.update(write, reason="standby")

    async def _ask_for_data(self, node_id: str, volumes: Sequence[str]) -> _Answer:
        for _ in range(2):  # its daemon may restart during the first attempt
            await self._streams.wait_for(node_id)
            if not node_is_up(self._store.get(Node, node_id)):
                break
            with suppress(OrchError):
                listings = [await self._listed(name, node_id) for name in volumes]
                has_data = all(listed and not listed[0].is_missing for listed in listings)
                return _Answer.HAS_DATA if has_data else _Answer.LACKS_DATA
        return _Answer.NONE

    async def _move_to_standby(self, source: str, target: str) -> None:
        await self._move(self._request.name, source, target, force=False, keeps_data=True)

    async def _check_obstacles(self, plan: Plan) -> None:
        """A person has seen them in the plan, and can mend them afterwards, for example with a move."""

    async def _obstacles(self, plan: Plan) -> list[str]:
        """Returns why the tasks would still wait after the failover."""
        found = []
        try:
            await self._read(planning.check_target, plan)
        except FailedPrecondition as error:
            found.append(error.why)
        needed = await self._read(planning.other_volumes, plan.volumes, plan.source)
        if left := ", ".join(name for name in needed if _is_on(self._store, name, plan.source)):
            found.append(f"the same tasks also need {left} from {self._name(plan.source)}")
        return found

    async def _promote(self, plan: Plan, copies: Sequence[VolumeCopy], answer: _Answer) -> None:
        del answer  # the node is asked again just before the switch
        self._require_consent(plan, copies)
        with self._volume_locks.operation() as operation_id:
            async with (
                self._leader.snapshot_locks.hold(plan.what, plan.volumes),
                self._leader.registry.leases.end(plan.volumes),
                AsyncExitStack() as stack,
            ):
                labels = {name: policies_of(self._store, name).annotations.labels for name in plan.volumes}
                writes = {name: VolumeWriteCall(replace=True, labels=labels[name]) for name in plan.volumes}
                writers = await self._stage_snapshot(stack, plan, writes, plan.snapshot_id)
                if await self._ask_for_data(plan.source, plan.volumes) is _Answer.HAS_DATA:
                    why = f"{self._name(plan.source)} answers again"
                    raise FailedPrecondition(plan.what, why, "to move the volume without any loss, repeat the command")
                # The end of a lease takes a while, in which a node that was shut down may have run again.
                self._require_consent(plan, await self._read(standby_group, plan.what, plan.volumes[0]))
                replaced = await self._stop_mounting_tasks(plan, operation_id)
                await self._switch(plan, operation_id, writers)
        for name in plan.volumes:
            await self._report(plan, _result(plan, name))
        await self._wait_for_mounting_tasks(plan, replaced)

    def _require_consent(self, plan: Plan, copies: Sequence[VolumeCopy]) -> None:
        request = self._request
        if _loses_nothing(self._store, copies) or request.force or request.snapshot_id == plan.snapshot_id:
            return
        moment = backup_time(plan.backup_time_unix_ms)
        why = f"what was written after {moment} would be missing, and that has not been confirmed"
        raise FailedPrecondition(plan.what, why, "repeat the command to see the details")


class _Unattended(Failover):
    """A failover that nobody watches."""

    async def _check_obstacles(self, plan: Plan) -> None:
        if found := await self._obstacles(plan):
            raise FailedPrecondition(plan.what, found[0], f"to continue anyway: orch volume failover {plan.volumes[0]}")

    async def _wait_for_mounting_tasks(self, *_: Any) -> None:
        pass


class FailoverDryRun(Failover):
    """Makes the choices and checks of a failover, and changes nothing."""

    def __init__(self, leader: LeaderParts, streams: TransferStreams, request: VolumeTransfer) -> None:
        super().__init__(leader, streams, request)
        self._result = RestorePlan()

    async def plan(self) -> RestorePlan:
        """Returns what the failover would do, and raises its errors."""
        async with aclosing(self._streams.run(self.run(None))) as outputs:
            self._result.warnings.extend([output.warning async for output in outputs if output.warning])
        return self._result

    async def _correct_record(self, *_: Any) -> None:
        pass

    async def _check_obstacles(self, plan: Plan) -> None:
        await self._warn(*await self._obstacles(plan))
        for task in filter(is_standalone, await self._read(planning.dependents, plan.volumes, plan.source)):
            await self._warn(
                f"container {task.service_name} cannot leave {self._name(plan.source)}; "
                "afterwards, remove it and run it again"
            )

    async def _move_to_standby(self, source: str, target: str) -> None:
        old, new = self._name(source), self._name(target)
        for name in await self._read(planning.volumes_to_move, self._request.name, source):
            self._result.volumes.add(name=name, source=old, target=new)
        self._result.summary = f"{old} answers, so this is a move to the standby on {new}. Nothing is lost."

    async def _promote(self, plan: Plan, copies: Sequence[VolumeCopy], answer: _Answer) -> None:
        for name in plan.volumes:
            result = _result(plan, name)
            self._add_nodes(plan, result)
            self._result.volumes.append(result)
        moment = backup_time(plan.backup_time_unix_ms)
        sentences = [f"The standby on {self._name(plan.target)} is from {moment}."]
        if _loses_nothing(self._store, copies):
            sentences.append(f"{self._name(plan.source)} sent it after it had stopped its tasks. Nothing is lost.")
        else:
            self._result.snapshot_id = plan.snapshot_id
            sentences += self._describe_loss(plan, copies, answer)
            saved_ms = record_of(self._store, repository_of(plan.volumes[0])).last.time_unix_ms
            if saved_ms > plan.backup_time_unix_ms:
                await self._warn(f"the backup of {backup_time(saved_ms)} is newer; see orch volume restore")
        self._result.summary = " ".join(sentences)

    def _describe_loss(self, plan: Plan, copies: Sequence[VolumeCopy], answer: _Answer) -> list[str]:
        node = self._store.get(Node, plan.source)
        name = node_name(self._store, plan.source)
        missing = f"What was written to {', '.join(plan.volumes)} after the snapshot will be missing."
        if node is None:
            return [f"{name} has been removed.", missing]
        if answer is _Answer.LACKS_DATA:
            return [f"{name} is up, but does not find the data on its disk.", missing]
        registry = self._leader.registry
        if (silence_s := registry.liveness.known_silence_s(node.id, registry.clock.monotonic_s())) is None:
            state = f"{name} has been down since {backup_time(node.status.since_unix_ms)}."
        else:
            state = f"{name} was last heard at {backup_time(registry.clock.unix_ms() - int(1000 * silence_s))}."
        if all(copy.is_leased for copy in copies):
            serving = "The failover waits until its tasks can no longer answer."
        else:
            serving = "If it is only cut off, its tasks may still be serving: switch it off first."
        return [state, missing, f"It stays on {name}, in a diverged copy.", serving]


def _loses_nothing(reader: StoreReader, copies: Sequence[VolumeCopy]) -> bool:
    """Managers that come from a backup do not know whether the node has run since its shutdown."""
    node = reader.get(Node, copies[0].node_id) or Node()
    return not node.status.restored and all(copy.standby.is_final for copy in copies)


def _with_standby(stored: VolumeCopy, standby: VolumeStandby) -> VolumeCopy:
    copy = copy_of(stored)
    copy.standby.CopyFrom(standby)
    return copy


def _is_on(reader: StoreReader, volume: str, node_id: str) -> bool:
    return any(copy.node_id == node_id and copy.state in (CURRENT, LOST) for copy in copies_of(reader, volume))


def _result(plan: Plan, volume: str) -> TransferredVolume:
    return TransferredVolume(
        name=volume, backup_time_unix_ms=plan.backup_time_unix_ms, kept_as=plan.kept.get(volume, "")
    )

"""Restores volumes from the backup target: an import with another source, which keeps what it replaces."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, aclosing
from dataclasses import replace
from functools import partial
from typing import Any, Final

from orch_manager.relay.transfer_streams import NodeEnd, TransferStreams
from orch_manager.state.owners import owner_by_name
from orch_manager.state.task_states import node_is_up, should_run
from orch_manager.state.volumes.backups import settings_of
from orch_manager.state.volumes.copies import (
    CURRENT,
    copies_of,
    copy_on,
    lost_copies,
    require_room,
)
from orch_manager.store.tables import StoreReader
from orch_manager.volumes.backups.records import predates_removal, record_of, volume_exists
from orch_manager.volumes.backups.steps import BackupSteps, require_node_up
from orch_manager.volumes.groups import written_with
from orch_manager.volumes.operations import planning
from orch_manager.volumes.operations.planning import Plan
from orch_manager.volumes.operations.transfer import LeaderParts, Transfer
from orch_model.access.teams import ADMINISTRATORS, describe_owner
from orch_model.backups.repositories import repository_of, unlocked, volume_of
from orch_model.backups.times import at_option, backup_time, backups_until
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupSettings, BackupSource, SavedBackup
from orch_proto.control_pb2 import RestorePlan, VolumeTransfer
from orch_proto.node_pb2 import ImageTransfer, TransferredVolume, VolumeWriteCall
from orch_proto.objects_pb2 import Node, Task, Volume
from orch_rpc.authorization import current_call
from orch_rpc.errors import AlreadyExists, FailedPrecondition, NotFound

_LISTED_BACKUPS: Final = 100


class Restore(Transfer):
    """Restores a volume and those that were saved with it, or one volume under a new name."""

    async def _run(self, context: Any, source: str, target: str) -> None:
        del context, source
        request = self._request
        settings = settings_of(self._store)
        if settings is None:
            raise FailedPrecondition(
                self._what, "the cluster has no backup target", "see orch backup target set --help"
            )
        if request.new_name:
            await self._check_new_name()
        self._streams.say(f"Reading the backups of {request.name}")
        backups = await self._choose_backups(settings)
        await self._check_removals(backups)
        source = "" if request.new_name else await self._source(list(backups), target)
        volumes = await self._volumes_beside(list(backups), source)
        targets = [target] if target else await self._targets(volumes, source)
        force = not request.new_name
        time_ms = backups[volumes[0]].time_unix_ms
        plans = [
            Plan(self._what, volumes, source or each, each, force, is_import=True, backup_time_unix_ms=time_ms)
            for each in targets
        ]
        await self._restore(plans, self._write_calls(settings, volumes, backups))

    async def _check_new_name(self) -> None:
        name = self._request.new_name
        await self._check_name(name)
        if copies_of(self._store, name) or await self._nodes_with_data(name):
            raise AlreadyExists(self._what, f"volume {name} exists", "give --as another name")

    # ---- which backups -------------------------------------------------------------------------------

    async def _choose_backups(self, settings: BackupSettings) -> dict[str, SavedBackup]:
        """Returns the backups of the newest complete moment, by the volume to fill. The named one comes first."""
        request = self._request
        candidates = await self._candidates(settings)
        if request.new_name:
            return {request.new_name: candidates[-1]}
        listed = {request.name: candidates}
        for backup in reversed(candidates):
            group = list(dict.fromkeys([request.name, *backup.group]))
            members = await self._read(_restored_together, group)
            for name in members:
                if name not in listed:
                    await self._check_name(name)  # a node has written the list of the group
                    listed[name] = self._owned(await self._list(settings, name), name)
            found = {name: each for name in members for each in listed[name] if _are_saved_together(each, backup)}
            if len(found) < len(members):
                continue
            if others := ", ".join(name for name in group if name not in members):
                await self._warn(f"{others} stays as it is: it was saved at the same time, but is in another group")
            if backup is not candidates[-1]:
                newest = backup_time(candidates[-1].time_unix_ms)
                await self._warn(f"the backup of {newest} lacks a volume of its group, so an earlier one is used")
            return found
        why = f"no backup has all of {', '.join(candidates[-1].group)} from the same moment"
        raise NotFound(self._what, why, "to get this volume alone, add --as NAME")

    async def _candidates(self, settings: BackupSettings) -> list[SavedBackup]:
        """Returns the named volume's backups that the request allows, oldest first. There is at least one."""
        request = self._request
        destination = request.new_name or request.name
        last = record_of(self._store, repository_of(request.name)).last
        listed = await self._list(settings, request.name)
        wanted, warnings = backups_until(listed, request.at_unix_ms, self._leader.registry.clock.unix_ms())
        await self._warn(*warnings)
        if (
            last.id
            and self._owned([last], destination)
            and all(each.time_unix_ms < last.time_unix_ms and each.id != last.id for each in listed)
        ):
            await self._warn(
                f"the backup of {request.name} of {backup_time(last.time_unix_ms)} is missing from the target"
            )
        candidates = self._owned(wanted, destination)
        if wanted and wanted[-1] not in candidates and not current_call().caller.team:
            why = f"its backup of {backup_time(wanted[-1].time_unix_ms)} belongs to {describe_owner(wanted[-1].team)}"
            if not candidates:
                advice = "restore it with --as and a name that no team has; then export that volume, and import it"
                raise NotFound(self._what, why, advice)
            await self._warn(f"volume {request.name}: {why}, so an earlier one is used")
        if candidates:
            return candidates
        if later := self._owned(listed, destination):
            why = f"its oldest backup is from {backup_time(later[0].time_unix_ms)}"
            raise NotFound(self._what, why, f"`orch backup ls {request.name}` lists the times")
        raise NotFound(self._what, "the target has no backup of it", "`orch backup ls` lists the volumes with backups")

    async def _check_removals(self, backups: Mapping[str, SavedBackup]) -> None:
        """Lets the data of a removed volume replace a new one only if the user has chosen its time."""
        for destination, backup in backups.items():
            if not predates_removal(self._store, backup, self._leader.registry.clock.unix_ms()):
                continue
            why = f"the backup of {volume_of(backup.repository)} is from before that volume was removed"
            if volume_exists(self._store, destination) and not self._request.at_unix_ms:
                advice = f"to bring the old data back: orch volume restore {self._request.name} {at_option(backup)}"
                raise FailedPrecondition(self._what, f"{why} and created again", advice)
            await self._warn(why)

    async def _list(self, settings: BackupSettings, volume: str) -> list[SavedBackup]:
        steps = BackupSteps(self._store, self._leader.broker, self._leader.node_id)
        warnings: list[str] = []
        backups = await steps.list_backups(self._what, settings, repository_of(volume), warnings)
        await self._warn(*warnings)
        return backups

    def _owned(self, backups: Sequence[SavedBackup], destination: str) -> list[SavedBackup]:
        """Returns the backups that may fill a volume. Its name may have belonged to another team before."""
        owner = owner_by_name(self._store, Volume, destination)
        if self._request.new_name and owner == ADMINISTRATORS:
            return list(backups)
        return [each for each in backups if each.team == owner]

    # ---- which nodes ---------------------------------------------------------------------------------

    async def _source(self, volumes: Sequence[str], target: str) -> str:
        """Returns the node whose copies are replaced, which may be down or removed. Empty if there are no copies."""
        for name in volumes:
            if data_nodes := _places(self._store, name) or await self._nodes_with_data(name):
                return target if target in data_nodes else self._only(data_nodes, "--node")
        return ""

    async def _volumes_beside(self, volumes: Sequence[str], source: str) -> tuple[str, ...]:
        """Leaves out the volumes that have gone to another node since the backup. Other tasks mount them by now."""
        beside = []
        for name in volumes:
            places = [copy.node_id for copy in copies_of(self._store, name) if copy.state == CURRENT]
            if places and source not in places:
                node = self._name(places[0])
                await self._warn(f"{name} was saved at the same time, but is now on {node}, so it stays as it is")
            else:
                beside.append(name)
        return tuple(beside)

    async def _targets(self, volumes: tuple[str, ...], source: str) -> list[str]:
        """Returns the nodes to try, if the user has named none."""
        await self._streams.wait_for(source)
        if node_is_up(self._store.get(Node, source)):
            await self._read(planning.check_default_target, Plan(self._what, volumes, source, source, force=True))
            return [source]
        suitable = await self._read(planning.suitable_targets, self._what, volumes, source)
        if self._request.new_name:
            # The constraints of the original's services may keep its data off some workers. A manager has the key
            # anyway.
            suitable.sort(key=lambda node_id: node_id != self._leader.node_id)
        return await self._read(planning.beside_companions, volumes, source, suitable)

    # ---- the steps -----------------------------------------------------------------------------------

    def _write_calls(
        self, settings: BackupSettings, volumes: Sequence[str], backups: Mapping[str, SavedBackup]
    ) -> list[VolumeWriteCall]:
        request = self._request
        now_ms = self._leader.registry.clock.unix_ms()
        writes = []
        for name in volumes:
            repository = unlocked(repository_of(request.name if request.new_name else name), settings.recovery_key)
            write = VolumeWriteCall(
                name=name,
                replace=not request.new_name,
                needed_bytes=backups[name].size_bytes,
                backup=BackupSource(target=settings.target, repository=repository, backup_id=backups[name].id),
                keep_as=planning.kept_name(self._store, name, now_ms),
                group_size=len(volumes),
            )
            writes.append(write)
        return writes

    async def _restore(self, plans: Sequence[Plan], writes: Sequence[VolumeWriteCall]) -> None:
        await self._warn_of_standbys(plans[0])
        with self._volume_locks.operation() as operation_id:
            async with AsyncExitStack() as stack:
                opening = partial(self._open_writers, writes=writes, group_id=operation_id)
                plan, writers = await self._open_first(stack, plans, opening)
                absent = tuple(name for name in plan.volumes if not copy_on(self._store, name, plan.source))
                if plan.source != plan.target:
                    plan = replace(plan, absent=absent)
                elif absent == plan.volumes and not await self._read(planning.mounting_tasks, absent, plan.target):
                    await self._volume_locks.take(
                        plan, operation_id
                    )  # a task must not start with an empty volume meanwhile
                node = self._name(plan.target)
                moment = backup_time(plan.backup_time_unix_ms)
                self._streams.say(f"Restoring {', '.join(plan.volumes)} as of {moment} on {node}")
                for writer in writers:
                    staged = await writer.step(end_of_data=True)
                    await self._warn(*staged.warnings)
                # The tasks have run until now, so a damaged backup has cost no downtime.
                await self._check(plan)
                replaced = await self._stop_mounting_tasks(plan, operation_id)
                kept = {each.name: each.keep_as for each in writes if await self._has_data(each.name, plan.target)}
                await self._switch(replace(plan, kept=kept), operation_id, writers)
        for write in writes:
            result = TransferredVolume(name=write.name, size_bytes=write.needed_bytes, kept_as=kept.get(write.name, ""))
            result.backup_time_unix_ms = plan.backup_time_unix_ms
            await self._report(plan, result)
        await self._warn_about_source(plan, plan.target)
        await self._wait_for_mounting_tasks(plan, replaced)

    async def _check_node(self, plan: Plan) -> None:
        require_node_up(self._store, plan.what, plan.target)
        await self._check_companions(plan)

    async def _open_writers(
        self, stack: AsyncExitStack, plan: Plan, *, writes: Sequence[VolumeWriteCall], group_id: str
    ) -> list[NodeEnd]:
        await self._check_node(plan)
        writers: list[NodeEnd] = []
        needed_bytes = min(sum(write.needed_bytes for write in writes), defaults.SIZE_MAX_BYTES)
        for write in writes:
            if await self._has_data(write.name, plan.target):
                await self._read(require_room, write.keep_as, plan.what)
            call = VolumeWriteCall(group_id=group_id)
            call.MergeFrom(write)
            if not writers:  # the first call checks the space for all
                call.needed_bytes = needed_bytes
            writer = await self._open_writer(stack, plan, call)
            writer.shown = ImageTransfer(
                volume=write.name, peer=self._name(plan.target), total_bytes=write.needed_bytes
            )
            writers.append(writer)
        return writers

    async def _has_data(self, name: str, node_id: str) -> bool:
        return not all(volume.is_empty for volume in await self._listed(name, node_id))

    async def _warn_about_source(self, plan: Plan, data_node: str) -> None:
        """`data_node` is the node whose copies the volumes' tasks are tied to at this moment."""
        source = self._store.get(Node, plan.source)
        node = self._name(plan.source)
        if plan.source == plan.target or node_is_up(source):
            return
        if source is not None:
            await self._warn(f"{node} is down; if it is only cut off, its tasks may still be serving the old data")
        others = await self._read(planning.other_volumes, plan.volumes, data_node)
        if awaited := ", ".join(name for name in others if _places(self._store, name) == [plan.source]):
            await self._warn(f"the same tasks also need {awaited} from {node}; `orch status` says how to continue")


class RestoreDryRun(Restore):
    """Makes the choices and checks of a restore, and changes nothing."""

    def __init__(self, leader: LeaderParts, streams: TransferStreams, request: VolumeTransfer) -> None:
        super().__init__(leader, streams, request)
        self._result = RestorePlan()

    async def plan(self) -> RestorePlan:
        """Returns what the restore would do, and raises its errors."""
        async with aclosing(self._streams.run(self.run(None))) as outputs:
            self._result.warnings.extend([output.warning async for output in outputs if output.warning])
        return self._result

    async def _candidates(self, settings: BackupSettings) -> list[SavedBackup]:
        candidates = await super()._candidates(settings)
        self._result.backup_times_unix_ms.extend(each.time_unix_ms for each in candidates[-_LISTED_BACKUPS:])
        return candidates

    async def _restore(self, plans: Sequence[Plan], writes: Sequence[VolumeWriteCall]) -> None:
        await self._warn_of_standbys(plans[0])
        async with AsyncExitStack() as stack:
            plan, _ = await self._open_first(stack, plans, lambda _, each: self._check_node(each))
        for write in writes:
            volume = self._result.volumes.add(name=write.name, size_bytes=write.needed_bytes)
            volume.backup_time_unix_ms = plan.backup_time_unix_ms
            self._add_nodes(plan, volume)
            if self._store.get(Node, plan.source) is None:  # the record of a lost copy ends with the restore
                volume.source = ""
            if await self._has_data(write.name, plan.target):
                volume.kept_as = write.keep_as
        up = [each for each in (plan.source, plan.target) if node_is_up(self._store.get(Node, each))]
        self._result.stopped.extend(await self._read(_stopped_services, plan.volumes, up))
        await self._warn_about_source(plan, plan.source)


def _stopped_services(reader: StoreReader, volumes: Sequence[str], node_ids: Sequence[str]) -> list[str]:
    """Returns the services that use volumes on some nodes, and those whose tasks follow them in a pod."""
    task_ids = {task.id for task in planning.mounting_tasks(reader, volumes, *node_ids)}
    live = (task for node_id in node_ids for task in reader.find(Task, node_id=node_id) if should_run(task))
    return sorted({task.service_name for task in live if task.id in task_ids or task.target_task_id in task_ids})


def _restored_together(reader: StoreReader, saved: Sequence[str]) -> list[str]:
    """Returns the volumes of one backup that are restored with the first of them.

    Services may have changed since the backup, so today's group decides. Only for volumes that no service writes any
    more, as after the removal of their stack, is the backup the best record of what belongs together.
    """
    group = written_with(reader, saved[0], lambda name: name in saved)

    def is_restored(name: str) -> bool:
        if name in group:
            return True
        is_written = bool(written_with(reader, name, lambda _: False))
        return not is_written and not (group and copies_of(reader, name))

    return list(filter(is_restored, saved))


def _are_saved_together(one: SavedBackup, other: SavedBackup) -> bool:
    """Both must say so, because a node can write any group into the repositories of its own volumes."""
    return (one.time_unix_ms, one.team, set(one.group)) == (other.time_unix_ms, other.team, set(other.group))


def _places(reader: StoreReader, volume: str) -> list[str]:
    """Returns the nodes that have a volume's data or, if it is lost, one that had it."""
    current = [copy for copy in copies_of(reader, volume) if copy.state == CURRENT]
    return [copy.node_id for copy in current or lost_copies(reader, volume)[:1]]

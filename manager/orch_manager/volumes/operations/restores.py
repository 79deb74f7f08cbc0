"""Restores volumes from the backup target. The data that a restore replaces is kept under another name."""

from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import Final

from orch_manager.relay.transfer_streams import NodeEnd
from orch_manager.state.owners import owner_by_name
from orch_manager.state.task_states import node_is_up
from orch_manager.state.volumes.copies import (
    CURRENT,
    copies_of,
    copy_on,
    lost_copies,
    require_room,
)
from orch_manager.store.tables import StoreReader
from orch_manager.volumes import mounts, placement
from orch_manager.volumes.backups.records import predates_removal, record_of, require_settings, volume_exists
from orch_manager.volumes.backups.steps import BackupSteps, require_node_up
from orch_manager.volumes.groups import written_with
from orch_manager.volumes.operations import planning
from orch_manager.volumes.operations.execution import Execution
from orch_manager.volumes.operations.planner import Planner
from orch_manager.volumes.operations.planning import Plan
from orch_model.access.teams import ADMINISTRATORS, describe_owner
from orch_model.backups.repositories import repository_of, unlocked, volume_of
from orch_model.backups.times import at_option, backup_time, backups_until
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupSettings, BackupSource, SavedBackup
from orch_proto.node_pb2 import Progress, VolumeWriteCall
from orch_proto.objects_pb2 import Node, Operation, Volume
from orch_rpc.authorization import current_call
from orch_rpc.errors import AlreadyExists, FailedPrecondition, NotFound

_LISTED_BACKUPS: Final = 100


async def plan_restore(planner: Planner) -> Plan:
    """Plans the restore of a volume and of those that were saved with it, or of one volume under a new name."""
    return await _RestoreChoices(planner).plan()


class _RestoreChoices:
    """Chooses the backups and the node for one restore."""

    def __init__(self, planner: Planner) -> None:
        self._planner = planner
        self._store = planner.store
        self._request = planner.request
        self._what = planner.what
        self._warn = planner.warnings.append
        self._backup_times_ms: tuple[int, ...] = ()

    async def plan(self) -> Plan:
        planner, request = self._planner, self._request
        settings = require_settings(self._store, self._what)
        if request.new_name:
            await self._check_new_name()
        backups = await self._choose_backups(settings)
        self._check_removals(backups)
        source = "" if request.new_name else await self._source(list(backups), planner.target)
        volumes = self._volumes_still_on(list(backups), source)
        targets = [planner.target] if planner.target else await self._targets(volumes, source)
        common = Plan(
            self._what,
            volumes,
            source,
            "",
            kind=Operation.KIND_RESTORE,
            force=not request.new_name,
            is_target_chosen=not planner.target,
            backup_time_unix_ms=backups[volumes[0]].time_unix_ms,
            writes=tuple(self._write_calls(settings, volumes, backups)),
            backup_times_unix_ms=self._backup_times_ms,
            original=request.name if request.new_name else "",
        )
        plans = [replace(common, source=source or each, target=each) for each in targets]
        plan = await planner.choose(plans, _check_restore)
        planner.warn_of_standbys(plan)
        await self._warn_about_source(plan)
        return replace(plan, kept=await _kept_names(planner, plan))

    async def _check_new_name(self) -> None:
        name = self._request.new_name
        await self._planner.check_name(name)
        if copies_of(self._store, name) or await self._planner.nodes_with_data(name):
            raise AlreadyExists(self._what, f"volume {name} exists", "give --as another name")

    # ---- which backups -------------------------------------------------------------------------------

    async def _choose_backups(self, settings: BackupSettings) -> dict[str, SavedBackup]:
        """Returns the newest backups that were all saved together, by the volume to fill, the named volume first."""
        request = self._request
        candidates = await self._candidates(settings)
        if request.new_name:
            return {request.new_name: candidates[-1]}
        listed = {request.name: candidates}
        for backup in reversed(candidates):
            group = list(dict.fromkeys([request.name, *backup.group]))
            members = await self._planner.read(_restored_together, group)
            for name in members:
                if name not in listed:
                    await self._planner.check_name(name)  # a node has written the list of the group
                    listed[name] = self._owned(await self._list(settings, name), name)
            found = {name: each for name in members for each in listed[name] if _are_saved_together(each, backup)}
            if len(found) < len(members):
                continue
            if others := ", ".join(name for name in group if name not in members):
                self._warn(f"{others} stays as it is: it was saved at the same time, but is in another group")
            if backup is not candidates[-1]:
                newest = backup_time(candidates[-1].time_unix_ms)
                self._warn(f"the backup of {newest} lacks a volume of its group, so an earlier one is used")
            return found
        why = f"no backup has all of {', '.join(candidates[-1].group)} from the same moment"
        raise NotFound(self._what, why, "to get this volume alone, add --as NAME")

    async def _candidates(self, settings: BackupSettings) -> list[SavedBackup]:
        """Returns the named volume's backups that the request allows, oldest first. There is at least one."""
        request = self._request
        destination = request.new_name or request.name
        last = record_of(self._store, repository_of(request.name)).last
        listed = await self._list(settings, request.name)
        wanted, warnings = backups_until(listed, request.at_unix_ms, self._planner.leader.registry.clock.unix_ms())
        self._planner.warnings += warnings
        if (
            last.id
            and self._owned([last], destination)
            and all(each.time_unix_ms < last.time_unix_ms and each.id != last.id for each in listed)
        ):
            self._warn(f"the backup of {request.name} of {backup_time(last.time_unix_ms)} is missing from the target")
        candidates = self._owned(wanted, destination)
        if wanted and wanted[-1] not in candidates and not current_call().caller.team:
            why = f"its backup of {backup_time(wanted[-1].time_unix_ms)} belongs to {describe_owner(wanted[-1].team)}"
            if not candidates:
                advice = "restore it with --as and a name that no team has; then export that volume, and import it"
                raise NotFound(self._what, why, advice)
            self._warn(f"volume {request.name}: {why}, so an earlier one is used")
        if candidates:
            self._backup_times_ms = tuple(each.time_unix_ms for each in candidates[-_LISTED_BACKUPS:])
            return candidates
        if later := self._owned(listed, destination):
            why = f"its oldest backup is from {backup_time(later[0].time_unix_ms)}"
            raise NotFound(self._what, why, f"`orch backup ls {request.name}` lists the times")
        raise NotFound(self._what, "the target has no backup of it", "`orch backup ls` lists the volumes with backups")

    def _check_removals(self, backups: Mapping[str, SavedBackup]) -> None:
        """Refuses to replace a new volume with the backup of a removed one of the same name, unless --at chooses it."""
        for destination, backup in backups.items():
            if not predates_removal(self._store, backup, self._planner.leader.registry.clock.unix_ms()):
                continue
            why = f"the backup of {volume_of(backup.repository)} is from before that volume was removed"
            if volume_exists(self._store, destination) and not self._request.at_unix_ms:
                advice = f"to bring the old data back: orch volume restore {self._request.name} {at_option(backup)}"
                raise FailedPrecondition(self._what, f"{why} and created again", advice)
            self._warn(why)

    async def _list(self, settings: BackupSettings, volume: str) -> list[SavedBackup]:
        steps = BackupSteps(self._store, self._planner.leader.broker, self._planner.leader.node_id)
        warnings: list[str] = []
        backups = await steps.list_backups(self._what, settings, repository_of(volume), warnings)
        self._planner.warnings += warnings
        return backups

    def _owned(self, backups: Sequence[SavedBackup], destination: str) -> list[SavedBackup]:
        """Returns the backups that belong to a volume's owner. Its name may have been another team's before."""
        owner = owner_by_name(self._store, Volume, destination)
        if self._request.new_name and owner == ADMINISTRATORS:
            return list(backups)
        return [each for each in backups if each.team == owner]

    # ---- which nodes ---------------------------------------------------------------------------------

    async def _source(self, volumes: Sequence[str], target: str) -> str:
        """Returns the node whose copies are replaced, which may be down or removed. Empty if there are no copies."""
        for name in volumes:
            if data_nodes := _data_nodes(self._store, name) or await self._planner.nodes_with_data(name):
                return target if target in data_nodes else self._planner.only_node(data_nodes, "--node")
        return ""

    def _volumes_still_on(self, volumes: Sequence[str], source: str) -> tuple[str, ...]:
        """Leaves out the volumes that have moved to another node since the backup, where other tasks now use them."""
        beside = []
        for name in volumes:
            places = [copy.node_id for copy in copies_of(self._store, name) if copy.state == CURRENT]
            if places and source not in places:
                node = self._planner.node_name(places[0])
                self._warn(f"{name} was saved at the same time, but is now on {node}, so it stays as it is")
            else:
                beside.append(name)
        return tuple(beside)

    async def _targets(self, volumes: tuple[str, ...], source: str) -> list[str]:
        """Returns the nodes to try, if the user has named none."""
        await self._planner.leader.broker.wait_for(source)
        if self._planner.is_on_failed_disk(volumes, source):
            # If no other node qualifies, a volume whose pool is missing can still be restored where it was.
            with suppress(FailedPrecondition):
                return await self._other_nodes(volumes, source)
        if node_is_up(self._store.get(Node, source)):
            in_place = Plan(self._what, volumes, source, source, kind=Operation.KIND_RESTORE)
            await self._planner.read(planning.check_default_target, in_place)
            return [source]
        return await self._other_nodes(volumes, source)

    async def _other_nodes(self, volumes: tuple[str, ...], source: str) -> list[str]:
        suitable = await self._planner.read(placement.suitable_targets, self._what, volumes, source)
        if self._request.new_name:
            # The constraints of the original's services may keep its data off some workers. A manager has the key
            # anyway.
            suitable.sort(key=lambda node_id: node_id != self._planner.leader.node_id)
        return await self._planner.read(placement.targets_with_other_volumes, volumes, source, suitable)

    async def _warn_about_source(self, plan: Plan) -> None:
        """Warns of what stays behind on a node that is down, has a failed disk or has been removed."""
        node = self._planner.node_name(plan.source)
        is_up = self._planner.is_up(plan.source)
        if plan.source == plan.target or (is_up and not self._planner.is_on_failed_disk(plan.volumes, plan.source)):
            return
        if not is_up and self._store.get(Node, plan.source) is not None:
            self._warn(f"{node} is down; if it is only cut off, its tasks may still be serving the old data")
        others = await self._planner.read(mounts.other_volumes, plan.volumes, plan.source)
        if awaited := ", ".join(name for name in others if _data_nodes(self._store, name) == [plan.source]):
            self._warn(f"the same tasks also need {awaited} from {node}; `orch status` says how to continue")

    def _write_calls(
        self, settings: BackupSettings, volumes: Sequence[str], backups: Mapping[str, SavedBackup]
    ) -> list[VolumeWriteCall]:
        request = self._request
        now_ms = self._planner.leader.registry.clock.unix_ms()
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


async def _check_restore(planner: Planner, plan: Plan) -> None:
    await planner.check(plan)
    require_node_up(planner.store, plan.what, plan.target)
    await planner.check_other_volumes(plan)
    for name in (await _kept_names(planner, plan)).values():
        await planner.read(require_room, name, plan.what)
    for write in plan.writes:
        listed = await planner.listed(write.name, plan.target)
        planner.check_overwrite(plan, write, listed, is_empty=all(each.is_empty for each in listed))


async def _kept_names(planner: Planner, plan: Plan) -> dict[str, str]:
    """Returns the name under which each volume's present data on the target is kept, if it has any."""
    return {each.name: each.keep_as for each in plan.writes if await planner.has_data(each.name, plan.target)}


async def execute_restore(execution: Execution, plan: Plan) -> None:
    """Downloads the backups while the tasks still run, and then stops the tasks and switches to the new data."""
    planner = execution.planner
    async with AsyncExitStack() as stack:
        # Until the switch, no copy counts as kept. A restore therefore refuses a target that has a diverged copy.
        plan, writers = await execution.open_first_target(
            stack, replace(plan, kept={}), partial(_open_writers, execution)
        )
        absent = tuple(name for name in plan.volumes if not copy_on(execution.store, name, plan.source))
        if plan.source != plan.target:
            plan = replace(plan, absent=absent)
        elif absent == plan.volumes and not await planner.read(mounts.mounting_tasks, absent, plan.target):
            await execution.lock(plan)  # A task must not start with an empty volume meanwhile.
        moment = backup_time(plan.backup_time_unix_ms)
        execution.streams.say(f"Restoring {', '.join(plan.volumes)} as of {moment} on {planner.node_name(plan.target)}")
        for writer in writers:
            staged = await writer.step(end_of_data=True)
            await execution.warn(*staged.warnings)
        # The tasks have run until now, so a damaged backup has cost no downtime.
        await planner.check(plan)
        await execution.stop_mounting_tasks(plan)
        plan = replace(plan, kept=await _kept_names(planner, plan))
        await execution.switch(plan, writers)
    await execution.finish(plan, {write.name: write.needed_bytes for write in plan.writes})


async def _open_writers(execution: Execution, stack: AsyncExitStack, plan: Plan) -> list[NodeEnd]:
    await _check_restore(execution.planner, plan)
    node = execution.planner.node_name(plan.target)
    writers: list[NodeEnd] = []
    for write in plan.writes:
        call = VolumeWriteCall(group_id=execution.operation_id)
        call.MergeFrom(write)
        if not writers:  # The first call checks the space for all.
            call.needed_bytes = min(sum(each.needed_bytes for each in plan.writes), defaults.SIZE_MAX_BYTES)
        writer = await execution.open_writer(stack, plan, call)
        writer.shown = Progress(volume=write.name, peer=node, total_bytes=write.needed_bytes)
        writers.append(writer)
    return writers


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
    """Returns whether two backups have the same time, team and group.

    Both must name the group, because a node can write any group into the repositories of its own volumes.
    """
    return (one.time_unix_ms, one.team, set(one.group)) == (other.time_unix_ms, other.team, set(other.group))


def _data_nodes(reader: StoreReader, volume: str) -> list[str]:
    """Returns the nodes that have a volume's data or, if it is lost, one that had it."""
    current = [copy for copy in copies_of(reader, volume) if copy.state == CURRENT]
    return [copy.node_id for copy in current or lost_copies(reader, volume)[:1]]

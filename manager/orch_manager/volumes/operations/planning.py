"""The `Plan` of an operation, and the rules for which tasks it stops and which nodes it may use. They only read."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Final, NamedTuple

from orch_manager.authorization.ownership import out_of_scope
from orch_manager.releases.revision_choice import is_lost
from orch_manager.scheduling.data_safety.copies import dependent_tasks
from orch_manager.scheduling.data_safety.survey import Survey
from orch_manager.scheduling.filters import FILTERS, Requirements
from orch_manager.scheduling.nodes import NodeInfo, NodeSet
from orch_manager.state import queries, task_states
from orch_manager.state.owners import owner_by_name, team_of
from orch_manager.state.pods import member_examples
from orch_manager.state.volumes.copies import (
    CURRENT,
    LOST,
    copies_of,
    copy_on,
    current_copies,
    is_replica,
    local_volumes,
    new_copy,
    node_name,
    require_deletable,
    require_room,
)
from orch_manager.state.volumes.protection import is_volume_protected, policies_of
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.volumes.groups import volume_group
from orch_model.enums import enum_word
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import is_standalone
from orch_model.services.releases import serving_specs
from orch_model.services.revisions import waits_for_data
from orch_model.services.task_counts import is_on_node
from orch_model.templates.placeholders import NodeFacts, expand, slot_name
from orch_model.volumes.copies import keep_refusal, must_keep, name_before_restore, unconfirmed_reason
from orch_model.volumes.drivers import file_system_of
from orch_model.volumes.protection import is_on_btrfs, pool_problem
from orch_proto import defaults
from orch_proto.control_pb2 import VolumeTransfer
from orch_proto.node_pb2 import VolumeWriteCall
from orch_proto.objects_pb2 import Node, Operation, Service, Task, Volume, VolumeCopy, VolumeStandby
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from orch_rpc.callers import Caller
from orch_rpc.errors import FailedPrecondition
from orch_support.text import first_few

#: No team can have this name, so the names that start with it are the administrators'.
_NO_TEAM: Final = "service"


@dataclass(frozen=True, slots=True)
class Plan:
    """What an operation will do: which volumes get new data, on which node, and from where."""

    #: The first part of error messages, such as "cannot move volume shop_data".
    what: str
    #: The volume that the user has named comes first. Empty if there is nothing to do.
    volumes: tuple[str, ...]
    #: The ID of the node whose copies go out of use. The same as `target` if no other node's copy is replaced.
    source: str
    target: str
    _: KW_ONLY
    #: A failover whose source answers is a move.
    kind: Operation.Kind.ValueType
    #: Whether data on the target may be replaced, and the tasks that mount it there may be stopped.
    force: bool = False
    #: Whether the leader has chosen the target, because the user has named none.
    is_target_chosen: bool = False
    #: The plans for other targets, which are tried in order if this target is unreachable or lacks room.
    alternatives: tuple[Plan, ...] = ()
    #: For each volume whose data on the target is kept, the new volume that gets it. Empty if it has no files.
    kept: Mapping[str, str] = field(default_factory=dict)
    #: The volumes that the target makes from a snapshot.
    subvolumes: tuple[str, ...] = ()
    #: What the user should know beforehand.
    summary: str = ""
    warnings: tuple[str, ...] = ()
    #: Restore and failover: the time of the data.
    backup_time_unix_ms: int = 0
    #: Restore: the calls that fill the volumes. They contain the credentials of the backup target.
    writes: tuple[VolumeWriteCall, ...] = field(default=(), repr=False)
    #: Restore: the times of the recent backups that the user could choose instead.
    backup_times_unix_ms: tuple[int, ...] = ()
    #: Restore: the volume whose backup fills a volume of another name.
    original: str = ""
    #: Restore: the volumes that the source does not have. Their records there only carry the lock.
    absent: tuple[str, ...] = ()
    #: Failover: the standby's snapshot, which replaces the copies, and whether writes may be missing from it.
    snapshot_id: str = ""
    loses_writes: bool = False
    #: Move of subvolumes: the final snapshot, once it is sent. The source has it too, and so becomes the standby.
    last_snapshot: VolumeStandby | None = None

    @property
    def replaces_data(self) -> bool:
        """Whether the new data comes from an archive, a backup or a snapshot, instead of from the source's copy."""
        return self.kind in (Operation.KIND_IMPORT, Operation.KIND_RESTORE, Operation.KIND_FAILOVER)


class _Rejection(NamedTuple):
    """Why a node cannot take some copies."""

    #: Lower for the nodes that came closer, whose reasons and advice are shown first.
    rank: int
    why: str
    advice: str


def _mounts_any(task: Task, volumes: Collection[str]) -> bool:
    return not set(local_volumes(task)).isdisjoint(volumes)


def mounting_tasks(reader: StoreReader, volumes: Collection[str], *node_ids: str) -> list[Task]:
    """Returns the tasks on some nodes that mount one of the volumes, including those that are still stopping."""
    tasks = (task for node_id in dict.fromkeys(node_ids) for task in reader.find(Task, node_id=node_id))
    return [task for task in tasks if is_on_node(task) and _mounts_any(task, volumes)]


def stopped_services(reader: StoreReader, plan: Plan) -> list[str]:
    """Returns the services whose tasks a plan stops: those that mount its volumes, and their sidecars."""
    node_ids = [each for each in (plan.source, plan.target) if task_states.node_is_up(reader.get(Node, each))]
    task_ids = {task.id for task in mounting_tasks(reader, plan.volumes, *node_ids)}
    live = (task for each in node_ids for task in reader.find(Task, node_id=each) if task_states.should_run(task))
    return sorted({task.service_name for task in live if task.id in task_ids or task.target_task_id in task_ids})


def starting_tasks(reader: StoreReader, volumes: Collection[str], node_id: str) -> list[Task]:
    """Returns the tasks that mount the volumes and are due to start, on the given node or without a node yet."""
    tasks = _tasks_with_mounts(reader)
    due = (task for task in tasks if task.desired_state == task_states.RUNNING and task.node_id in ("", node_id))
    return [task for task in due if task.status.state < task_states.RUNNING and _mounts_any(task, volumes)]


def unplaced_tasks(reader: StoreReader, volumes: Collection[str]) -> list[Task]:
    """Returns the mounting tasks for which the scheduler has found no node."""
    unplaced = (task for task in _tasks_with_mounts(reader) if task.status.unschedulable)
    return [task for task in unplaced if task_states.should_run(task) and _mounts_any(task, volumes)]


def _tasks_with_mounts(reader: StoreReader) -> Iterator[Task]:
    services = (service for service in reader.all(Service) if service.spec.task.container.mounts)
    return (task for service in services for task in reader.find(Task, service_id=service.id))


def rejected_tasks(reader: StoreReader, volumes: Collection[str], node_id: str, now_ms: int) -> list[Task]:
    """Returns the tasks that mount the volumes and wait for a retry after a node has rejected them for missing data."""
    rejected = (task for task in reader.find(Task, node_id=node_id) if task.status.state == task_states.REJECTED)
    return [task for task in rejected if task_states.is_delayed(task, now_ms) and _mounts_any(task, volumes)]


def names(tasks: Sequence[Task]) -> str:
    """Lists the first few tasks for a message."""
    found = sorted({task.service_name if is_standalone(task) else slot_name(task) for task in tasks})
    return first_few(found, 3)


def writers(reader: StoreReader, volume: str, node_id: str) -> list[Task]:
    """Returns the tasks that can change a copy."""
    return [task for task in mounting_tasks(reader, [volume], node_id) if _writes(task, volume)]


def _writes(task: Task, volume: str) -> bool:
    sources = (mount.source for mount in task.spec.container.mounts if not mount.read_only)
    return any(expand(source, task, NodeFacts("", "")) == volume for source in sources)


def has_file_system(reader: StoreReader, volume: str) -> bool:
    """Returns whether a volume has driver options. Its directory on the node is then not where its data is."""
    mounts = (mount for service in reader.all(Service) for mount in service.spec.task.container.mounts)
    return any(record.spec.driver_options for record in reader.find(Volume, name=volume)) or any(
        mount.source == volume and file_system_of(mount) for mount in mounts
    )


def check_access(
    reader: StoreReader, caller: Caller, kind: VolumeTransfer.Kind.ValueType, volumes: Collection[str], *node_ids: str
) -> None:
    """Checks that a caller may read or replace some volumes, and restart their tasks on the given nodes.

    Raises:
        PermissionDenied: it may not.
        FailedPrecondition: a volume has driver options.
    """
    for volume in volumes:
        if not caller.may_see(owner_by_name(reader, Volume, volume)):
            raise out_of_scope(caller.team, f"volume {volume}")
        if has_file_system(reader, volume):
            why = "it has driver options, so its data is on a file system that only tasks mount"
            advice = f"copy its files with a task, such as: orch run --rm -v {volume}:/data busybox tar c -C /data ."
            raise FailedPrecondition(f"cannot {enum_word(VolumeTransfer.Kind, kind)} volume {volume}", why, advice)
    if kind == VolumeTransfer.KIND_EXPORT:
        return  # it restarts none of the tasks
    for task in mounting_tasks(reader, volumes, *node_ids):
        if not caller.may_see(task.team):
            raise out_of_scope(caller.team, f"a task that uses volume {', '.join(volumes)}")


def dependents(reader: StoreReader, volumes: Collection[str], node_id: str) -> list[Task]:
    """Returns the `dependent_tasks` for which a transfer's target must be eligible, and the rest of their pods."""
    found: dict[tuple[str, int], Task] = {}
    for task in dependent_tasks(reader, volumes, node_id, include_unschedulable=False):
        found.setdefault((task.service_name, task.slot), task)
    for task in list(found.values()):
        for member in member_examples(reader, task):
            found.setdefault((member.service_name, member.slot), member)
    return list(found.values())


def volumes_to_move(reader: StoreReader, volume: str, node_id: str) -> tuple[str, ...]:
    """Returns a volume, followed by the others that must leave a node with it.

    These are its group, and the volumes from which a move would otherwise separate a reader, a job or a container.

    Raises:
        FailedPrecondition: they are more than a node copies at once.
    """
    group = [volume]
    for member in group:  # The list grows during the loop, because other tasks may mount an added volume.
        first = copy_on(reader, member, node_id) or new_copy(member, node_id)
        needed = set(volume_group(reader, first, lambda copy: copy.state == CURRENT).volumes)
        needed.update(
            name for task in dependents(reader, [member], node_id) if task.slot for name in local_volumes(task)
        )
        copies = (copy_on(reader, name, node_id) for name in sorted(needed.difference(group)))
        group.extend(copy.volume for copy in copies if copy and copy.state == CURRENT)
        if len(group) > defaults.VOLUME_TRANSFERS:
            why = f"the tasks that mount it need more than {defaults.VOLUME_TRANSFERS} volumes on one node"
            raise FailedPrecondition(
                f"cannot move volume {volume}", why, "remove those services, then move each volume"
            )
    return tuple(group)


def other_volumes(reader: StoreReader, volumes: Sequence[str], node_id: str) -> list[str]:
    """Returns the further volumes that are mounted by the tasks that need a node's copies, or by their pods."""
    needed = {name for task in dependents(reader, volumes, node_id) for name in local_volumes(task)}
    return sorted(needed.difference(volumes))


def targets_with_other_volumes(
    reader: StoreReader, volumes: Sequence[str], source: str, targets: list[str]
) -> list[str]:
    """Narrows the targets for a lost node's volumes to those that already have another volume of their tasks."""
    needed = other_volumes(reader, volumes, source)
    data_nodes = {copy.node_id for name in needed for copy in current_copies(reader, name)}
    return [node_id for node_id in targets if node_id in data_nodes] or targets


def is_bound_to_node(reader: StoreReader, volume: str, node_id: str) -> bool:
    """Returns whether only global services use a copy. Each of their nodes has its own."""
    tasks = dependents(reader, [volume], node_id)
    return bool(tasks) and not any(task.slot for task in tasks)


def movable_volumes(reader: StoreReader, node_id: str) -> list[str]:
    """Returns the volumes that a drain takes off a node. Those of global services and containers stay with them."""

    def stays(name: str) -> bool:
        tasks = dependents(reader, [name], node_id)
        return bool(tasks) and all(is_standalone(task) or not task.slot for task in tasks)

    current = (copy.volume for copy in reader.find(VolumeCopy, node_id=node_id) if copy.state == CURRENT)
    return sorted(name for name in current if not stays(name) and not has_file_system(reader, name))


def kept_name(reader: StoreReader, volume: str, now_ms: int) -> str:
    """Returns a name for the data that a restore replaces, with a prefix if that is needed to keep its owner."""
    owner = owner_by_name(reader, Volume, volume)
    name = name_before_restore(volume, now_ms)
    return name if owner_by_name(reader, Volume, name) == owner else f"{owner or _NO_TEAM}.{name}"


def check_mounting_tasks(reader: StoreReader, plan: Plan) -> None:
    """Checks that the tasks that use the copies may be stopped.

    Raises:
        FailedPrecondition: they may not.
    """
    if not plan.force and (using := mounting_tasks(reader, plan.volumes, plan.target)):
        why = f"its copy on {node_name(reader, plan.target)} is in use by {names(using)}"
        raise FailedPrecondition(plan.what, why, "to stop them, replace the data and start them again, add --force")
    for task in filter(task_states.should_run, mounting_tasks(reader, plan.volumes, plan.source, plan.target)):
        if task.spec.standalone.auto_remove and task_states.node_is_up(reader.get(Node, task.node_id)):
            why = f"container {task.service_name} uses it, and was started with --rm, so it cannot be restarted"
            raise FailedPrecondition(plan.what, why, "wait until it has finished, or stop it")


def check_replaceable(reader: StoreReader, plan: Plan) -> None:
    """Checks that the target's copies may be overwritten.

    Raises:
        FailedPrecondition: one must be kept, even with --force.
    """
    for volume in plan.volumes:
        if volume not in plan.kept:
            require_deletable(reader, plan.what, volume, plan.target)


def check_quota(reader: StoreReader, plan: Plan) -> None:
    """Checks that the quotas allow the new copies.

    Raises:
        PolicyRefusal: they do not.
    """
    for volume in plan.volumes:
        # A full quota must not keep a database down. The failover adds one copy, and the next needs another outage.
        if copy_on(reader, volume, plan.target) is None and plan.kind != Operation.KIND_FAILOVER:
            require_room(reader, volume, plan.what)


def check_target(reader: StoreReader, plan: Plan) -> None:
    """Checks that the tasks that need the source's copies can run on the target.

    Raises:
        FailedPrecondition: they cannot.
    """
    tasks = dependents(reader, plan.volumes, plan.source) if plan.source != plan.target else []
    if plan.kind == Operation.KIND_FAILOVER:
        tasks = _without_containers(tasks)
    if obstacle := _placement_obstacle(reader, tasks, plan.target):
        raise FailedPrecondition(plan.what, *obstacle)


def _placement_obstacle(reader: StoreReader, tasks: Sequence[Task], node_id: str) -> tuple[str, str] | None:
    """Returns why some tasks could run on a node in neither their new nor their stable revision, and what to do."""
    obstacle = _obstacle(_with_requirements(tasks), _node_infos(reader, [node_id])[0]) if tasks else None
    return obstacle if obstacle and not _suits_stable(reader, tasks, node_id) else None


def failover_obstacle(reader: StoreReader, volumes: Sequence[str], source: str, target: str) -> str:
    """Returns why the services of a group could not start after a failover to `target`, or an empty string.

    A job or a reader that would have to wait for another volume is no reason to keep the database down.
    """
    tasks = _without_containers(dependents(reader, volumes, source))
    if obstacle := _placement_obstacle(reader, tasks, target):
        return obstacle[0]

    def stays_behind(name: str) -> bool:
        copies = [copy for copy in copies_of(reader, name) if copy.state in (CURRENT, LOST)]
        fails_over_too = any(copy.is_leased and copy.standby.node_id == target for copy in copies)
        return bool(copies) and not fails_over_too and all(copy.node_id != target for copy in copies)

    writing = (task for task in tasks if is_replica(task) and any(_writes(task, name) for name in volumes))
    needed = {name for task in writing for each in member_examples(reader, task) for name in local_volumes(each)}
    if left := ", ".join(filter(stays_behind, sorted(needed.difference(volumes)))):
        return f"the same tasks also need {left}, which would not fail over to {node_name(reader, target)}"
    return ""


def _without_containers(tasks: Iterable[Task]) -> list[Task]:
    """Leaves out standalone containers, so that a forgotten container does not keep a volume from having a standby."""
    return [task for task in tasks if not is_standalone(task)]


def _suits_stable(reader: StoreReader, tasks: Iterable[Task], node_id: str) -> bool:
    """Returns whether a node is eligible for some tasks under the placement of their services' stable revisions."""
    stable = _with_stable_placement(reader, tasks)
    return bool(stable) and not _obstacle(_with_requirements(stable), _node_infos(reader, [node_id])[0])


def _with_stable_placement(reader: StoreReader, tasks: Iterable[Task]) -> list[Task]:
    """Returns tasks with the placement from before each unfinished release. Empty if there is no such release."""
    stable = list(map(copy_of, tasks))
    has_release = False
    for task in stable:
        service = reader.get(Service, task.service_id)
        if service and (len(serving_specs(service)) > 1 or waits_for_data(service)):
            # The stable revision does not return to a lost slot, so the task that is there must be able to follow.
            current = reader.get(Task, task.id) if is_lost(task.slot, service) else None
            task.spec.placement.CopyFrom((current.spec if current else service.previous.spec.task).placement)
            has_release = True
    return stable if has_release else []


def suitable_targets(
    reader: StoreReader,
    what: str,
    volumes: Collection[str],
    source: str,
    avoided: Collection[str] = (),
    *,
    for_standby: bool = False,
    needs_room: bool = True,
) -> list[str]:
    """Returns the nodes that could take a node's copies and their tasks: the standby's node, then the least busy.

    Without a source, the tasks are those of the services that mount the volumes. `avoided` has the IDs of nodes that
    are about to be drained. A node is suitable `for_standby` even if it has a copy that must be kept. Without
    `needs_room`, other tasks may have the reservations and ports that the tasks need.

    Raises:
        FailedPrecondition: there is none.
    """
    needing = dependents(reader, volumes, source) if source else _future_tasks(reader, volumes)
    tasks = _with_requirements(_without_containers(needing) if for_standby else needing)
    # Nothing may mount the volumes yet, but their team must be able to.
    teams = [] if tasks else [team_of(reader, owner_by_name(reader, Volume, volume)) for volume in volumes]
    constraints = tuple(constraint for team in teams for constraint in team.constraints)
    # A service that has not started with the data does not depend on it yet, but its constraints apply to it.
    revisions = _revisions_per_volume(reader, volumes)
    needs_pool = any(is_on_btrfs(policies_of(reader, volume)) for volume in volumes)
    found = []
    for_stable = []
    obstacles = []
    for info in _node_infos(reader, [node.id for node in reader.all(Node) if node.id != source]):
        name = info.node.description.hostname
        copies = [copy_on(reader, each, info.node.id) for each in volumes]
        kept = next((copy for copy in copies if copy and must_keep(copy.state)), None)
        excluding = next((each[0].service_name for each in revisions if _all_exclude(each, info.node)), "")
        reason = "drained too" if info.node.id in avoided else task_states.unschedulable_reason(info.node)
        if reason and info.node.id not in avoided and _meets_constraints(info.node, (task for task, _ in tasks)):
            # Shown before the nodes that a constraint excludes, which were never meant to have the volume.
            advice = f"activate {name} or bring it back (see orch node ls), or add a node"
            obstacles.append(_Rejection(-1, f"{name} is {reason}", advice))
        elif reason:
            obstacles.append(_Rejection(2, f"{name} is {reason}", "add or activate a node"))
        elif any(copy and copy.state == CURRENT for copy in copies):
            obstacles.append(_Rejection(1, f"{name} has a copy of its own", "add a node"))
        elif kept and not for_standby:
            obstacles.append(_Rejection(-2, *keep_refusal(kept.volume, node_name(reader, kept.node_id), kept.state)))
        elif needs_pool and (problem := pool_problem(info.node)):
            obstacles.append(_Rejection(0, f"{name} cannot take a volume on btrfs ({problem})", "add a node"))
        elif obstacle := _obstacle(tasks, info, needs_room=needs_room):
            if not excluding and _suits_stable(reader, (task for task, _ in tasks), info.node.id):
                for_stable.append((info.total, name, info.node.id))
            obstacles.append(_Rejection(0, *obstacle))
        elif excluding:
            obstacles.append(_Rejection(1, f"{excluding} may not run on {name}", "add a node"))
        elif broken := first_violated(constraints, info.node):
            obstacles.append(
                _Rejection(1, f"{name} does not meet its team's constraint {broken}", "add a node, or name one")
            )
        else:
            found.append((info.total, name, info.node.id))
    found = found or for_stable
    if not found:
        obstacles.sort()
        why = "; ".join(each.why for each in obstacles[:3]) or "the cluster has no other node"
        raise FailedPrecondition(
            what, f"no node can take it: {why}", obstacles[0].advice if obstacles else "add a node"
        )
    # The volumes that these tasks only read have groups of their own, but should fail over to the same node.
    related = {*volumes, *(name for task, _ in tasks for name in local_volumes(task))} if for_standby else volumes
    standbys = {(copy_on(reader, volume, source) or VolumeCopy()).standby.node_id for volume in related}
    return sorted((node_id for *_, node_id in sorted(found)), key=lambda node_id: node_id not in standbys)


def _meets_constraints(node: Node, tasks: Iterable[Task]) -> bool:
    return not any(first_violated(constraints_of(task.spec), node) for task in tasks)


def check_default_target(reader: StoreReader, plan: Plan) -> None:
    """Checks that a copy's node may get new data by default, because a compromised worker can claim to have a copy.

    Raises:
        FailedPrecondition: its copy is unconfirmed or not on record, or the constraints of all services that mount
            the volume exclude it, in each revision.
    """
    if service := _excluding_service(reader, plan.volumes, plan.target):
        why = f"its copy is on {node_name(reader, plan.target)}, where {service} may not run"
        raise FailedPrecondition(plan.what, why, "choose the node with --node NODE")
    copies = list(filter(None, (copy_on(reader, volume, plan.target) for volume in plan.volumes)))
    if not copies or any(copy.is_unconfirmed for copy in copies):
        why = unconfirmed_reason(", ".join(plan.volumes), node_name(reader, plan.target))
        raise FailedPrecondition(plan.what, why, "choose the node with --node NODE")


def check_chosen_target(reader: StoreReader, plan: Plan) -> None:
    """Checks a target that the leader has chosen, because that node gets the data and a confirmed copy.

    Raises:
        FailedPrecondition: a person must name the node.
    """
    if plan.original and (reader.get(Node, plan.target) or Node()).role == NODE_ROLE_MANAGER:
        return  # it has the recovery key anyway
    volumes = (plan.original,) if plan.original else plan.volumes
    for volume in volumes:
        if plan.replaces_data:
            if service := _excluding_service(reader, [volume], plan.target):
                why = f"{node_name(reader, plan.target)} would get the data of {service}, which may not run there"
                raise FailedPrecondition(plan.what, why, "choose the node with --node NODE")
        elif _gains_by_move(reader, volume, plan.source):
            why = unconfirmed_reason(volume, node_name(reader, plan.source))
            raise FailedPrecondition(plan.what, why, f"if that is its data, run: orch volume move {volume} NODE")


def _gains_by_move(reader: StoreReader, volume: str, node_id: str) -> bool:
    """Returns whether a move would make an unconfirmed copy trusted.

    A compromised worker could then get its data into backups, or to tasks that may not run on that worker.
    """
    if not (copy_on(reader, volume, node_id) or VolumeCopy()).is_unconfirmed:
        return False
    return is_volume_protected(reader, volume) or bool(_excluding_service(reader, [volume], node_id))


def _excluding_service(reader: StoreReader, volumes: Collection[str], node_id: str) -> str:
    """Returns the name of a service that mounts the volumes if no such service may run on a node, or else ""."""
    revisions = [task for tasks in _revisions_per_volume(reader, volumes) for task in tasks]
    return revisions[0].service_name if _all_exclude(revisions, reader.get(Node, node_id) or Node()) else ""


def _revisions_per_volume(reader: StoreReader, volumes: Collection[str]) -> list[list[Task]]:
    """Returns a task for each revision of each volume's services. Volumes with the same services share an entry."""
    wanted = frozenset(volumes)
    survey = Survey(reader)
    service_ids: dict[str, list[str]] = {volume: [] for volume in volumes}
    revisions = {}
    for service in (each for each in queries.services(reader) if each.spec.task.container.mounts):
        example = task_states.new_task(service, 1, task_id="", now_ms=0)
        mounted = set(local_volumes(example))
        if not wanted <= mounted:  # a name may contain the number of a later slot
            mounted.update(name for each in survey.replicas(service, wanted) for name in local_volumes(each.task))
        if mounted & wanted:
            revisions[service.id] = [example, *_with_stable_placement(reader, [example])]
        for volume in mounted & wanted:
            service_ids[volume].append(service.id)
    return [
        [task for key in keys for task in revisions[key]] for keys in dict.fromkeys(map(tuple, service_ids.values()))
    ]


def _all_exclude(tasks: Sequence[Task], node: Node) -> bool:
    return bool(tasks) and all(first_violated(constraints_of(task.spec), node) for task in tasks)


def _future_tasks(reader: StoreReader, volumes: Collection[str]) -> Iterator[Task]:
    survey = Survey(reader)
    for service in (each for each in queries.services(reader) if each.spec.task.container.mounts):
        example = task_states.new_task(service, 1, task_id="", now_ms=0)
        if _mounts_any(example, volumes):
            yield example
        else:  # the name may contain the number of a later slot
            yield from (each.task for each in survey.replicas(service, volumes) if _mounts_any(each.task, volumes))


def _node_infos(reader: StoreReader, node_ids: Sequence[str]) -> list[NodeInfo]:
    nodes = NodeSet()
    for node_id in node_ids:
        nodes.put_node(reader.get(Node, node_id) or Node(id=node_id))
        for task in filter(task_states.should_run, reader.find(Task, node_id=node_id)):
            nodes.put_task(task, 0)
    return list(nodes.infos.values())


def _with_requirements(tasks: Iterable[Task]) -> list[tuple[Task, Requirements]]:
    return [(task, Requirements.from_task(task)) for task in tasks if task.slot]


def _obstacle(
    tasks: Sequence[tuple[Task, Requirements]], info: NodeInfo, *, needs_room: bool = True
) -> tuple[str, str] | None:
    """Simulates placing tasks on a node. Returns why one of them cannot run there and what to do, or None."""
    node = info.node.description.hostname
    for task, requirements in tasks:
        for kind, check in FILTERS:
            reason = check(requirements, info)
            is_excused = kind == "resource" and not task.id  # a replica that does not run now needs no room now
            if not reason or is_excused or (kind in ("resource", "host-port") and not needs_room):
                continue
            advice = _constraint_advice(task, info.node) if kind == "constraint" else "choose another node"
            return f"{task.service_name} cannot run on {node} ({reason})", advice
        if task.id:
            info.put(task)
    return None


def _constraint_advice(task: Task, node: Node) -> str:
    if is_standalone(task):
        return f"remove the container first: orch rm --force {task.service_name}"
    broken = first_violated(constraints_of(task.spec), node)
    key, equals, value = (part.strip() for part in broken.partition("=="))
    if equals and key.startswith("node.labels."):
        label = shlex.quote(f"{key.removeprefix('node.labels.')}={value}")
        return f"give the node the label first: orch node update --label-add {label} {node.description.hostname}"
    option = f"--constraint-rm {shlex.quote(broken)}"
    if broken in task.spec.placement.team_constraints:
        return f"choose another node, or have an admin run: orch team update {task.team} {option}"
    return (
        "tasks stay with their data, so you can drop the constraint from the stack file, or with: "
        f"orch service update {option} {task.service_name}"
    )

"""The `Plan` of an operation, and the checks of a plan that need only the store."""

from collections.abc import Collection, Mapping
from dataclasses import KW_ONLY, dataclass, field
from typing import Final

from orch_manager.authorization.ownership import out_of_scope
from orch_manager.state import task_states
from orch_manager.state.owners import owner_by_name
from orch_manager.state.volumes.copies import (
    copy_on,
    node_name,
    require_deletable,
    require_room,
)
from orch_manager.state.volumes.protection import is_volume_protected
from orch_manager.store.tables import StoreReader
from orch_manager.volumes.mounts import (
    dependents,
    has_file_system,
    mounting_tasks,
    names,
)
from orch_manager.volumes.placement import (
    excluding_service,
    placement_obstacle,
    without_containers,
)
from orch_model.enums import enum_word
from orch_model.nodes import disk_failure
from orch_model.volumes.copies import name_before_restore, unconfirmed_reason
from orch_proto.control_pb2 import VolumeTransfer
from orch_proto.node_pb2 import VolumeWriteCall
from orch_proto.objects_pb2 import Node, Operation, Task, Volume, VolumeCopy, VolumeStandby
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from orch_rpc.callers import Caller
from orch_rpc.errors import FailedPrecondition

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


def stopped_services(reader: StoreReader, plan: Plan) -> list[str]:
    """Returns the services whose tasks a plan stops: those that mount its volumes, and their sidecars."""
    node_ids = [each for each in (plan.source, plan.target) if task_states.node_is_up(reader.get(Node, each))]
    task_ids = {task.id for task in mounting_tasks(reader, plan.volumes, *node_ids)}
    live = (task for each in node_ids for task in reader.find(Task, node_id=each) if task_states.should_run(task))
    return sorted({task.service_name for task in live if task.id in task_ids or task.target_task_id in task_ids})


def check_access(
    reader: StoreReader, caller: Caller, kind: VolumeTransfer.Kind.ValueType, volumes: Collection[str], *node_ids: str
) -> None:
    """Checks that a caller may read or replace some volumes, and restart their tasks on the given nodes.

    Raises:
        PermissionDenied: a volume or a task belongs to another team.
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
        return  # An export restarts no task.
    for task in mounting_tasks(reader, volumes, *node_ids):
        if not caller.may_see(task.team):
            raise out_of_scope(caller.team, f"a task that uses volume {', '.join(volumes)}")


def kept_name(reader: StoreReader, volume: str, now_ms: int) -> str:
    """Returns a name for the data that a restore replaces, with a prefix if that is needed to keep its owner."""
    owner = owner_by_name(reader, Volume, volume)
    name = name_before_restore(volume, now_ms)
    return name if owner_by_name(reader, Volume, name) == owner else f"{owner or _NO_TEAM}.{name}"


def check_mounting_tasks(reader: StoreReader, plan: Plan) -> None:
    """Checks that the tasks that use the copies may be stopped.

    Raises:
        FailedPrecondition: a task uses the target's copy and `force` is not set, or a container has `--rm`.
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
        FailedPrecondition: a copy must be kept, even with --force.
    """
    for volume in plan.volumes:
        if volume not in plan.kept:
            require_deletable(reader, plan.what, volume, plan.target)


def check_quota(reader: StoreReader, plan: Plan) -> None:
    """Checks that the quotas allow the new copies.

    Raises:
        PolicyRefusal: a quota has no room for another copy.
    """
    for volume in plan.volumes:
        # A full quota must not keep a database down. The failover adds one copy, and the next needs another outage.
        if copy_on(reader, volume, plan.target) is None and plan.kind != Operation.KIND_FAILOVER:
            require_room(reader, volume, plan.what)


def check_target(reader: StoreReader, plan: Plan) -> None:
    """Checks that the tasks that need the source's copies can run on the target.

    Raises:
        FailedPrecondition: the target's disk has failed, or it is not eligible for a task, or has no room for it.
    """
    if failure := disk_failure(reader.get(Node, plan.target), with_pool=False):
        why = f"on {node_name(reader, plan.target)}, {failure}"
        raise FailedPrecondition(plan.what, why, "choose another node, or repair that disk first")
    tasks = dependents(reader, plan.volumes, plan.source) if plan.source != plan.target else []
    if plan.kind == Operation.KIND_FAILOVER:
        tasks = without_containers(tasks)
    if obstacle := placement_obstacle(reader, tasks, plan.target):
        raise FailedPrecondition(plan.what, *obstacle)


def check_default_target(reader: StoreReader, plan: Plan) -> None:
    """Checks that a copy's node may get new data by default, because a compromised worker can claim to have a copy.

    Raises:
        FailedPrecondition: its copy is unconfirmed or not on record, or the constraints of all services that mount
            the volume exclude it, in each revision.
    """
    if service := excluding_service(reader, plan.volumes, plan.target):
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
        return  # A manager has the recovery key anyway.
    volumes = (plan.original,) if plan.original else plan.volumes
    for volume in volumes:
        if plan.replaces_data:
            if service := excluding_service(reader, [volume], plan.target):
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
    return is_volume_protected(reader, volume) or bool(excluding_service(reader, [volume], node_id))

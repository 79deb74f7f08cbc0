"""Finds the tasks that mount a volume, and the other volumes that those tasks need."""

from collections.abc import Collection, Iterator, Sequence

from orch_manager.scheduling.data_safety.copies import dependent_tasks
from orch_manager.state import task_states
from orch_manager.state.pods import member_examples
from orch_manager.state.volumes.anonymous import leave_behind, replica_copies, with_replica_volumes
from orch_manager.state.volumes.copies import CURRENT, copy_on, local_volumes, lost_copies, named_volumes
from orch_manager.state.volumes.copy_changes import new_copy
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.groups import volume_group
from orch_model.services.modes import is_standalone
from orch_model.services.task_counts import is_on_node
from orch_model.templates.placeholders import NodeFacts, expand, slot_name
from orch_model.volumes.drivers import file_system_of
from orch_proto import defaults
from orch_proto.objects_pb2 import Service, Task, Volume, VolumeCopy
from orch_rpc.errors import FailedPrecondition
from orch_support.text import first_few


def mounts_any(task: Task, volumes: Collection[str]) -> bool:
    """Returns whether a task mounts at least one of the local volumes."""
    return not set(local_volumes(task)).isdisjoint(volumes)


def mounting_tasks(reader: StoreReader, volumes: Collection[str], *node_ids: str) -> list[Task]:
    """Returns the tasks on some nodes that mount one of the volumes, including those that are still stopping."""
    tasks = (task for node_id in dict.fromkeys(node_ids) for task in reader.find(Task, node_id=node_id))
    return [task for task in tasks if is_on_node(task) and mounts_any(task, volumes)]


def starting_tasks(reader: StoreReader, volumes: Collection[str], node_id: str) -> list[Task]:
    """Returns the tasks that mount the volumes and are due to start, on the given node or without a node yet."""
    tasks = _tasks_with_mounts(reader)
    due = (task for task in tasks if task.desired_state == task_states.RUNNING and task.node_id in ("", node_id))
    return [task for task in due if task.status.state < task_states.RUNNING and mounts_any(task, volumes)]


def unplaced_tasks(reader: StoreReader, volumes: Collection[str]) -> list[Task]:
    """Returns the mounting tasks for which the scheduler has found no node."""
    unplaced = (task for task in _tasks_with_mounts(reader) if task.status.unschedulable)
    return [task for task in unplaced if task_states.should_run(task) and mounts_any(task, volumes)]


def _tasks_with_mounts(reader: StoreReader) -> Iterator[Task]:
    services = (each for each in reader.all(Service) if each.spec.task.container.mounts or each.has_anonymous_volumes)
    return (task for service in services for task in reader.find(Task, service_id=service.id))


def rejected_tasks(reader: StoreReader, volumes: Collection[str], node_id: str, now_ms: int) -> list[Task]:
    """Returns the tasks that mount the volumes and wait for a retry after a node has rejected them for missing data."""
    rejected = (task for task in reader.find(Task, node_id=node_id) if task.status.state == task_states.REJECTED)
    return [task for task in rejected if task_states.is_delayed(task, now_ms) and mounts_any(task, volumes)]


def names(tasks: Sequence[Task]) -> str:
    """Returns the names of the first few tasks, for a message."""
    found = sorted({task.service_name if is_standalone(task) else slot_name(task) for task in tasks})
    return first_few(found, 3)


def writers(reader: StoreReader, volume: str, node_id: str) -> list[Task]:
    """Returns the tasks that can change a copy."""
    return [task for task in mounting_tasks(reader, [volume], node_id) if writes(task, volume)]


def writes(task: Task, volume: str) -> bool:
    """Returns whether a task has a writable mount of a volume."""
    sources = (mount.source for mount in task.spec.container.mounts if not mount.read_only)
    named = {expand(source, task, NodeFacts("", "")) for source in sources}
    return volume in named or volume in task.anonymous_volumes.values()


def has_file_system(reader: StoreReader, volume: str) -> bool:
    """Returns whether a volume has driver options. Its directory on the node is then not where its data is."""
    mounts = (mount for service in reader.all(Service) for mount in service.spec.task.container.mounts)
    return any(record.spec.driver_options for record in reader.find(Volume, name=volume)) or any(
        mount.source == volume and file_system_of(mount) for mount in mounts
    )


def dependents(reader: StoreReader, volumes: Collection[str], node_id: str) -> list[Task]:
    """Returns the `dependent_tasks` for which a transfer's target must be eligible, and the rest of their pods."""
    found: dict[tuple[str, int], Task] = {}
    for task in dependent_tasks(reader, volumes, node_id, include_unschedulable=False):
        found.setdefault((task.service_name, task.slot), task)
    for task in list(found.values()):
        for member in member_examples(reader, task):
            found.setdefault((member.service_name, member.slot), with_replica_volumes(reader, member))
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
    needed = {name for task in dependents(reader, volumes, node_id) for name in named_volumes(task)}
    return sorted(needed.difference(volumes))


def leave_anonymous_volumes(transaction: Transaction, volumes: Sequence[str], source: str, target: str) -> None:
    """Gives up the anonymous volumes that stay behind when the named volumes of their replicas go to `target`.

    A move takes them along, but a failover or a restore cannot. The named volumes were on `source`, or were lost.
    """
    lost_nodes = {copy.node_id for volume in volumes for copy in lost_copies(transaction, volume)}
    for node_id in sorted({source, *lost_nodes} - {target}):
        for task in dependents(transaction, volumes, node_id):
            if not task.slot or set(named_volumes(task)).isdisjoint(volumes):
                continue
            for member in member_examples(transaction, task):
                copies = (copy for copy in replica_copies(transaction, member) if copy.node_id == node_id)
                leave_behind(transaction, [copy for copy in copies if copy.volume not in volumes], "has left its node")


def is_bound_to_node(reader: StoreReader, volume: str, node_id: str) -> bool:
    """Returns whether only global services use a copy. Each of their nodes has its own."""
    if _is_kept_for_global_service(reader, volume, node_id):
        return True
    tasks = dependents(reader, [volume], node_id)
    return bool(tasks) and not any(task.slot for task in tasks)


def _is_kept_for_global_service(reader: StoreReader, volume: str, node_id: str) -> bool:
    """Returns whether a copy is an anonymous volume that the rollback of a global service would mount on its node."""
    copy = copy_on(reader, volume, node_id) or VolumeCopy()
    return bool(copy.kept_for) and any(0 in entry.slots for entry in copy.replicas)


def movable_volumes(reader: StoreReader, node_id: str) -> list[str]:
    """Returns the volumes that a drain takes off a node. Those of global services and containers stay with them."""

    def stays(name: str) -> bool:
        if _is_kept_for_global_service(reader, name, node_id):
            return True
        tasks = dependents(reader, [name], node_id)
        return bool(tasks) and all(is_standalone(task) or not task.slot for task in tasks)

    current = (copy.volume for copy in reader.find(VolumeCopy, node_id=node_id) if copy.state == CURRENT)
    return sorted(name for name in current if not stays(name) and not has_file_system(reader, name))

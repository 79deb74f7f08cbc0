"""Keeps the anonymous volumes of a stack's replicas from one task to the next (decision 123).

A replica owns a volume while a `VolumeCopy` has its `anonymous_path`. After an update that no longer mounts the volume,
or the removal of its service, the volume is kept for as long as a rollback would mount it (`kept_for`). The volume of a
removed service also names its stack in `left_by`, and no service owns it until a rollback of that stack reclaims it.
Giving the volume up leaves an unused copy, which `orch volume prune` and `orch stack rm --volumes` delete.
"""

import math
from collections.abc import Iterable, Iterator

from orch_manager.state import task_states
from orch_manager.state.pods import pod_services
from orch_manager.state.volumes.copies import CURRENT, LOST, UNUSED, node_name, replica_names
from orch_manager.state.volumes.copy_changes import new_copy
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import JOB_MODES, is_global, slot_of
from orch_model.services.releases import restorable_specs
from orch_model.volumes.anonymous import anonymous_name, covered_paths, kept_volumes, mount_path
from orch_proto import defaults
from orch_proto.objects_pb2 import NODE_STOP_REASON_SHUTDOWN, Node, Service, Stack, Task, VolumeCopy
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN, ContainerSpec, ServiceSpec


def keeps_anonymous_volumes(spec: ServiceSpec) -> bool:
    """Returns whether a service of a stack file keeps its anonymous volumes, as all but jobs and containers do."""
    return spec.mode.WhichOneof("mode") not in JOB_MODES and not spec.task.HasField("standalone")


def service_copies(reader: StoreReader, service_name: str) -> list[VolumeCopy]:
    """Returns the anonymous volumes that the replicas of a service own."""
    copies = reader.find(VolumeCopy, service_name=service_name)
    return [copy for copy in copies if copy.anonymous_path and not copy.left_by.stack]


def replica_copies(reader: StoreReader, task: Task) -> list[VolumeCopy]:
    """Returns the anonymous volumes that a task's replica owns."""
    if not task.keeps_anonymous_volumes:
        return []
    copies = reader.find(VolumeCopy, anonymous_of=(task.service_name, slot_of(task)))
    return [copy for copy in copies if not copy.left_by.stack]


def removed_service_copies(reader: StoreReader, stack_name: str, service_name: str) -> list[VolumeCopy]:
    """Returns the anonymous volumes that a stack keeps for a rollback to a release with a service that was removed."""
    copies = reader.find(VolumeCopy, service_name=service_name)
    return [copy for copy in copies if copy.anonymous_path and copy.left_by.stack == stack_name]


def stack_name_of(reader: StoreReader, copy: VolumeCopy) -> str:
    """Returns the name of the stack that has left a copy behind, or whose service owns it as an anonymous volume."""
    service = _owner(reader, copy)
    return _stack_name(reader, service) if service else copy.left_by.stack


def _stack_name(reader: StoreReader, service: Service) -> str:
    return (reader.get(Stack, service.stack_id) or Stack()).annotations.name


def _owner(reader: StoreReader, copy: VolumeCopy) -> Service | None:
    """Returns the service whose replica owns an anonymous volume, or None for any other copy."""
    if not copy.anonymous_path or copy.left_by.stack:
        return None
    return next(iter(reader.find(Service, name=_service_name(copy))), None)


def _service_name(copy: VolumeCopy) -> str:
    return next((entry.service_name for entry in copy.replicas), "")


def is_replaceable(service: Service) -> bool:
    """Returns whether a replica that loses its node starts without its anonymous volumes, instead of waiting."""
    has_several = is_global(service) or service.spec.mode.replicated.replicas > 1
    return has_several or service.spec.task.placement.ignore_volume_location


def with_replica_volumes(reader: StoreReader, task: Task, now_ms: float = math.inf) -> Task:
    """Gives an unassigned task the anonymous volumes that it takes over from its replica.

    Returns an edited copy, or `task` itself if it already has these volumes. Whoever places the task passes
    `now_ms`, so that the task can wait for a node that is rebooting.
    """
    needed = (copy for copy in replica_copies(reader, task) if _is_needed(reader, task, copy, now_ms))
    names = {copy.anonymous_path: copy.volume for copy in needed}
    if names == dict(task.anonymous_volumes):
        return task
    edited = copy_of(task)
    edited.ClearField("anonymous_volumes")
    edited.anonymous_volumes.update(names)
    return edited


def reboot_deadline_ms(node: Node) -> int:
    """Returns the Unix time until which a node that is down after a shutdown is expected back, or 0 for other nodes."""
    if task_states.node_is_up(node) or node.description.stop_reason != NODE_STOP_REASON_SHUTDOWN:
        return 0
    return node.status.since_unix_ms + defaults.REBOOT_WAIT_MS


def is_meant_for(copy: VolumeCopy, container: ContainerSpec) -> bool:
    """Returns whether a replica hands one of its anonymous volumes to a container with this spec.

    Only the node knows what an image declares, so any image gets a volume that the replica still mounts.
    """
    declarer = _declarer(container, copy.anonymous_path)
    return declarer in copy.kept_for if copy.kept_for else bool(declarer)


def _declarer(container: ContainerSpec, path: str) -> str:
    """Returns what may declare a container's anonymous volume at a path, as an entry for `VolumeCopy.kept_for`.

    Returns "" if the container mounts something else there.
    """
    if path in covered_paths(container):
        return ""
    if any(mount_path(mount.target) == path for mount in container.mounts):
        return path
    return container.image_digest or container.image


def _is_needed(reader: StoreReader, task: Task, copy: VolumeCopy, now_ms: float) -> bool:
    """Returns whether a new task must mount one of its replica's anonymous volumes, and so must run on that node."""
    if copy.state not in (CURRENT, LOST) or not is_meant_for(copy, task.spec.container):
        return False
    service = reader.get(Service, task.service_id)
    if service is None or not task.slot or not is_replaceable(service) or copy.HasField("lock"):
        return True
    node = reader.get(Node, copy.node_id)
    if node is None or node.spec.availability == NODE_AVAILABILITY_DRAIN:
        return False
    if task.spec.placement.ignore_volume_location:
        return task_states.node_is_up(node) and not first_violated(constraints_of(task.spec), node)
    return task_states.node_is_up(node) or now_ms < reboot_deadline_ms(node)


def note_reported(task: Task) -> None:
    """Sets the anonymous volumes of a task to those in the status that its node has just reported."""
    if not task.keeps_anonymous_volumes:
        return
    task.anonymous_volumes.update(kept_volumes(task, task.status))
    if task_states.READY <= task.status.state <= task_states.RUNNING:
        # A new image may declare fewer volumes than the replica has.
        for path in set(task.anonymous_volumes).difference(task.status.anonymous_paths):
            del task.anonymous_volumes[path]


def record_new(transaction: Transaction, task: Task) -> None:
    """Makes a task's replica the owner of the task's new anonymous volumes, and gives up those that they replace."""
    service = transaction.get(Service, task.service_id)
    if service is None or not task.keeps_anonymous_volumes or not task_states.should_run(task):
        return
    for path, name in task.anonymous_volumes.items():
        copy = new_copy(name, task.node_id)
        if name != anonymous_name(task.id, path) or transaction.get(VolumeCopy, copy.id):
            continue
        earlier = transaction.find(VolumeCopy, anonymous_of=(task.service_name, slot_of(task)))
        own = (each for each in earlier if each.left_by.stack in ("", _stack_name(transaction, service)))
        left = [each for each in own if each.anonymous_path == path]
        leave_behind(transaction, left, f"has started on {node_name(transaction, task.node_id)}")
        copy.state = CURRENT
        copy.anonymous_path = path
        copy.replicas.add(service_name=task.service_name, slots=[task.slot])
        transaction.create(copy)
    for copy in replica_copies(transaction, task):
        if copy.kept_for and copy.volume in task.anonymous_volumes.values():  # A rollback mounts the volume again.
            mounted = copy_of(copy)
            mounted.ClearField("kept_for")
            transaction.update(mounted)
    if any(not copy.kept_for for copy in replica_copies(transaction, task)):
        for edited in _marked_pod(transaction, service, has_volumes=True):
            transaction.update(edited)


def leave_behind(transaction: Transaction, copies: Iterable[VolumeCopy], why: str) -> None:
    """Gives up anonymous volumes with a warning. `why` says what their replica has done: "has left its node"."""
    for copy in copies:
        edited = as_given_up(transaction, copy)
        replica = ", ".join(replica_names(copy.replicas))
        edited.left_because = f"{replica} {why} without its data in {copy.anonymous_path}"
        transaction.update(edited)


def as_given_up(reader: StoreReader, copy: VolumeCopy) -> VolumeCopy:
    """Returns the record of an anonymous volume as an unused copy that its replica's stack has left behind."""
    edited = copy_of(copy)
    edited.state = UNUSED
    edited.ClearField("anonymous_path")
    edited.ClearField("kept_for")
    edited.ClearField("replicas")
    edited.left_by.stack = stack_name_of(reader, copy)
    return edited


def release_unmounted(transaction: Transaction, main: Service) -> None:
    """Unties a pod from the anonymous volumes that its tasks no longer mount, once an update has completed.

    Such a volume is kept for a rollback, or given up if no rollback would mount it. The writes are staged.
    """
    has_volumes = False
    for service in pod_services(transaction, main):
        running = list(filter(task_states.is_serving, transaction.find(Task, service_id=service.id)))
        paths = {path for task in running for path in task.anonymous_volumes}
        for copy in service_copies(transaction, service.spec.annotations.name):
            if not running or copy.anonymous_path in paths or not transaction.has_room():
                has_volumes = has_volumes or not copy.kept_for
                continue
            current = _declarer(service.spec.task.container, copy.anonymous_path)
            unmounted = _as_kept_for(transaction, copy, _declarers(transaction, copy) - {current})
            if unmounted != copy:
                transaction.stage(unmounted)
    for edited in _marked_pod(transaction, main, has_volumes=has_volumes):
        transaction.stage(edited)


def as_left_by_service(reader: StoreReader, copy: VolumeCopy) -> VolumeCopy:
    """Returns the record of an anonymous volume whose service is being deleted: kept for a rollback, or given up."""
    left = copy_of(copy)
    left.left_by.stack = stack_name_of(reader, copy)
    return _as_kept_for(reader, left, _declarers(reader, left))


def as_reclaimed(copy: VolumeCopy) -> VolumeCopy:
    """Returns the record of a removed service's anonymous volume, handed to the service that a rollback restores."""
    edited = copy_of(copy)
    edited.ClearField("left_by")
    return edited


def release_unrestorable(transaction: Transaction) -> bool:
    """Gives up the anonymous volumes that were kept for releases which can no longer be restored.

    The writes are staged. Returns False if the transaction is too full for all of them.
    """
    for copy in transaction.find(VolumeCopy, kept_for_rollback=True):
        edited = _as_kept_for(transaction, copy, _declarers(transaction, copy))
        if edited != copy:
            if not transaction.has_room():
                return False
            transaction.stage(edited)
    return True


def mounting_specs(reader: StoreReader, copy: VolumeCopy) -> list[ServiceSpec]:
    """Returns the specs that get an anonymous volume, among its service's own and those that a rollback can restore.

    The service's own spec counts because a rollback keeps `kept_for` set until its task has started.
    """
    service = _owner(reader, copy)
    services = [service] if service else []
    stacks = reader.find(Stack, name=stack_name_of(reader, copy))
    specs = (*(each.spec for each in services), *restorable_specs(services, stacks))
    name = _service_name(copy)
    return [spec for spec in specs if spec.annotations.name == name and is_meant_for(copy, spec.task.container)]


def _declarers(reader: StoreReader, copy: VolumeCopy) -> set[str]:
    return {_declarer(spec.task.container, copy.anonymous_path) for spec in mounting_specs(reader, copy)}


def _as_kept_for(reader: StoreReader, copy: VolumeCopy, declarers: set[str]) -> VolumeCopy:
    """Returns the record of an anonymous volume with a new `kept_for`, or given up if that would be empty."""
    if not declarers:
        return as_given_up(reader, copy)
    edited = copy_of(copy)
    edited.kept_for[:] = sorted(declarers)
    return edited


def _marked_pod(reader: StoreReader, service: Service, *, has_volumes: bool) -> Iterator[Service]:
    """Yields the members of a service's pod whose `has_anonymous_volumes` must change, with the new value."""
    for member in pod_services(reader, service):
        if member.has_anonymous_volumes != has_volumes:
            edited = copy_of(member)
            edited.has_anonymous_volumes = has_volumes
            yield edited


def start_keeping(transaction: Transaction, service: Service) -> None:
    """Makes an existing service keep its anonymous volumes, including those of its running tasks. Nothing restarts."""
    edited = transaction.edit(Service, service.id)
    edited.keeps_anonymous_volumes = True
    transaction.update(edited)
    for task in transaction.find(Task, service_id=service.id):
        if task_states.should_run(task) and not task_states.is_terminal(task):
            kept = copy_of(task)
            kept.keeps_anonymous_volumes = True
            transaction.update(kept)

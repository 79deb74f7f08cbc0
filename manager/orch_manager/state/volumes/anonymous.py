"""Keeps the anonymous volumes of a stack's replicas from one task to the next (decision 123).

A replica owns a volume while a `VolumeCopy` has its `anonymous_path`. Giving the volume up leaves an unused copy, which
`orch volume prune` and `orch stack rm --volumes` delete.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator

from orch_manager.state import task_states
from orch_manager.state.pods import pod_services
from orch_manager.state.volumes.copies import CURRENT, LOST, UNUSED, new_copy, node_name, replica_names
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import JOB_MODES, is_global, slot_of
from orch_model.volumes.anonymous import anonymous_name, covered_paths, kept_volumes
from orch_proto import defaults
from orch_proto.objects_pb2 import NODE_STOP_REASON_SHUTDOWN, Node, Service, Stack, Task, VolumeCopy
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN, ServiceSpec


def keeps_anonymous_volumes(spec: ServiceSpec) -> bool:
    """Returns whether a service of a stack file keeps its anonymous volumes, as all but jobs and containers do."""
    return spec.mode.WhichOneof("mode") not in JOB_MODES and not spec.task.HasField("standalone")


def service_copies(reader: StoreReader, service_name: str) -> list[VolumeCopy]:
    """Returns the anonymous volumes that the replicas of a service own."""
    return [copy for copy in reader.find(VolumeCopy, service_name=service_name) if copy.anonymous_path]


def replica_copies(reader: StoreReader, task: Task) -> list[VolumeCopy]:
    """Returns the anonymous volumes that a task's replica owns."""
    if not task.keeps_anonymous_volumes:
        return []
    return reader.find(VolumeCopy, anonymous_of=(task.service_name, slot_of(task)))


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


def _is_needed(reader: StoreReader, task: Task, copy: VolumeCopy, now_ms: float) -> bool:
    """Returns whether a new task must mount one of its replica's anonymous volumes, and so must run on that node."""
    if copy.state not in (CURRENT, LOST) or copy.anonymous_path in covered_paths(task.spec.container):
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
    """Makes a task's replica the owner of the task's new anonymous volumes, and gives up those on its old node."""
    service = transaction.get(Service, task.service_id)
    if service is None or not task.keeps_anonymous_volumes or not task_states.should_run(task):
        return
    for path, name in task.anonymous_volumes.items():
        copy = new_copy(name, task.node_id)
        if name != anonymous_name(task.id, path) or transaction.get(VolumeCopy, copy.id):
            continue
        left = [each for each in replica_copies(transaction, task) if each.anonymous_path == path]
        leave_behind(transaction, left, f"has started on {node_name(transaction, task.node_id)}")
        copy.state = CURRENT
        copy.anonymous_path = path
        copy.replicas.add(service_name=task.service_name, slots=[task.slot])
        transaction.create(copy)
    if replica_copies(transaction, task):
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
    edited.ClearField("replicas")
    for entry in copy.replicas:
        for service in reader.find(Service, name=entry.service_name):
            edited.left_by.stack = (reader.get(Stack, service.stack_id) or Stack()).annotations.name
    return edited


def give_up_unmounted(transaction: Transaction, main: Service) -> None:
    """Gives up the anonymous volumes of a pod that its tasks no longer mount. The writes are staged.

    Call it only when an update has completed, so that the rollback of a failed update finds the data again.
    """
    has_volumes = False
    for service in pod_services(transaction, main):
        running = list(filter(task_states.is_serving, transaction.find(Task, service_id=service.id)))
        paths = {path for task in running for path in task.anonymous_volumes}
        for copy in service_copies(transaction, service.spec.annotations.name):
            if not running or copy.anonymous_path in paths or not transaction.has_room():
                has_volumes = True
            else:
                transaction.stage(as_given_up(transaction, copy))
    for edited in _marked_pod(transaction, main, has_volumes=has_volumes):
        transaction.stage(edited)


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

"""Finds the tasks and services that depend on a node's volume copies (its data for named local volumes).

This is checked when a node is drained or removed, and when a volume is transferred to another node.
"""

from collections.abc import Collection, Iterator

from orch_manager.scheduling.data_safety.survey import Survey, may_run, needs_its_data, serving_revisions
from orch_manager.state import queries, task_states
from orch_manager.state.volumes.anonymous import is_replaceable, mounting_specs, with_replica_volumes
from orch_manager.state.volumes.copies import CURRENT, copies_of, copy_on, local_volumes, volume_sources
from orch_manager.state.volumes.protection import is_volume_protected
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_model.services.modes import is_standalone
from orch_model.services.task_counts import is_on_node
from orch_model.volumes.drivers import ORPHAN_PREFIX
from orch_proto.objects_pb2 import Node, Service, Task, VolumeCopy


def dependent_tasks(
    reader: StoreReader, volumes: Collection[str], node_id: str, *, include_unschedulable: bool = True
) -> list[Task]:
    """Returns one task for each standalone container or replica that needs the data of these volumes on a node.

    Each task has the latest placement rules of its service. A replica that has no task on the node now is represented
    by an example task without an ID.

    Args:
        reader: the cluster state.
        volumes: the names of the volumes.
        node_id: the node that has the data. It may have been removed.
        include_unschedulable: whether to include replicas that own none of these copies, and that currently cannot
            or will not run on the node.
    """
    names = frozenset(volumes)
    if not names:
        return []
    found = {(task.service_name, task.slot): task for task in _tasks_on_node(reader, names, node_id)}
    for volume in volumes:
        for task in _owners(reader, copy_on(reader, volume, node_id) or VolumeCopy(), skipped=found):
            found.setdefault((task.service_name, task.slot), task)
    tasks = list(found.values())
    # Of a service's replicas that would use the same volumes, only one is returned.
    known = {(task.service_name, *local_volumes(task)) for task in tasks}
    survey = Survey(reader)
    revisions = (
        each for service in filter(needs_its_data, queries.services(reader)) for each in serving_revisions(service)
    )
    for service in revisions:
        for replica in survey.replicas(service, names):
            task = replica.task
            key = (task.service_name, *local_volumes(task))
            is_tied = any(volume in names and data_nodes == {node_id} for volume, data_nodes in replica.affinity.needs)
            if key in known or not is_tied:
                continue
            is_excluded = replica.obstacle is not None and not replica.affinity.lost
            if include_unschedulable or (may_run(reader, service, task.slot) and not is_excluded):
                known.add(key)
                tasks.append(task)
    return tasks


def _tasks_on_node(reader: StoreReader, volumes: frozenset[str], node_id: str) -> Iterator[Task]:
    for task in reader.find(Task, node_id=node_id):
        # A stopped container needs its volumes for its next run.
        needs_volumes = is_standalone(task) or (task_states.should_run(task) and is_on_node(task))
        if not needs_volumes or volumes.isdisjoint(local_volumes(task)):
            continue
        if service := reader.get(Service, task.service_id):
            edited = copy_of(task)
            edited.spec.placement.CopyFrom(service.spec.task.placement)
            if is_standalone(task):
                task_states.pin_to_files(edited, [task])
            yield edited


def _owners(reader: StoreReader, copy: VolumeCopy, skipped: Collection[tuple[str, int]] = ()) -> Iterator[Task]:
    """Yields an example task for each replica that owns a volume copy, if its service still mounts the volume."""
    for entry in copy.replicas:
        for service in reader.find(Service, name=entry.service_name):
            for slot in entry.slots:
                if (entry.service_name, slot) in skipped:
                    continue
                example = with_replica_volumes(reader, task_states.new_task(service, slot, task_id="", now_ms=0))
                if copy.anonymous_path and not slot:
                    example.anonymous_volumes[copy.anonymous_path] = copy.volume
                # The anonymous volumes of a slot that was scaled away are not worth waiting for.
                is_spare = copy.anonymous_path and slot and not may_run(reader, service, slot)
                if copy.volume in local_volumes(example) and not is_spare:
                    yield example


def is_lost_with_node(reader: StoreReader, copy: VolumeCopy) -> bool:
    """Returns whether removing the node of a volume copy loses data that a service needs.

    Such a copy stays on record as lost, and the tasks that mount the volume wait instead of starting with an empty
    volume.
    """
    if copy.state != CURRENT or copy.volume.startswith(ORPHAN_PREFIX):
        return False
    if copy.kept_for:
        return any(not is_replaceable(Service(spec=spec)) for spec in mounting_specs(reader, copy))
    if copy.anonymous_path:
        services = (reader.get(Service, task.service_id) for task in _owners(reader, copy))
        return any(service and not service.pending_delete and not is_replaceable(service) for service in services)
    return is_volume_protected(reader, copy.volume) or bool(copy.standby.snapshot_id) or _is_needed(reader, copy)


def _is_needed(reader: StoreReader, copy: VolumeCopy) -> bool:
    """Returns whether a service depends on the current copy of a named volume that has no backup or standby."""
    current = (each for each in copies_of(reader, copy.volume) if each.state == CURRENT and each.id != copy.id)
    others = [each for each in current if reader.get(Node, each.node_id)]
    if others:
        # Other nodes have separate copies of the volume, so this is only a loss if a service has all its replicas on
        # this copy.
        needing = _served_services(reader, copy)
        for other in others:
            if needing:
                needing -= _served_services(reader, other)
        return bool(needing)
    owner_ids = {task.service_id for task in _owners(reader, copy)}
    owners = filter(None, (reader.get(Service, key) for key in owner_ids))
    if any(map(needs_its_data, owners)):
        return True  # the usual case, which needs no scan of all services
    services = (each for each in queries.services(reader) if not each.pending_delete)
    mounting = [each for each in services if each.id in owner_ids or copy.volume in volume_sources(each.spec.task)]
    if mounting:
        return any(map(needs_its_data, mounting))
    was_global = {slot for entry in copy.replicas for slot in entry.slots} == {0}
    return not was_global


def _served_services(reader: StoreReader, copy: VolumeCopy) -> set[str]:
    """Returns the IDs of the services that have a replica which will be scheduled back to this volume copy.

    The first replica of a service counts even if the service is scaled to 0.
    """
    found = set()
    for task in _owners(reader, copy):
        service = reader.get(Service, task.service_id)
        if service and needs_its_data(service) and (task.slot == 1 or may_run(reader, service, task.slot)):
            found.add(service.id)
    return found

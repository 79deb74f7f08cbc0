"""Who depends on the copies of a node, for its drain or removal and for a transfer."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from orch_manager.control_loops.data_safety.survey import Survey, may_run, needs_its_data, serving_revisions
from orch_manager.state import queries, task_states
from orch_manager.state.protection import is_volume_protected
from orch_manager.state.volume_copies import CURRENT, copies_of, copy_on, local_volumes, volume_sources
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_model.services.modes import is_standalone
from orch_model.services.task_counts import is_on_node
from orch_model.volumes.drivers import ORPHAN_PREFIX
from orch_proto.objects_pb2 import Node, Service, Task, VolumeCopy


def dependent_tasks(
    reader: StoreReader, volumes: Collection[str], node_id: str, *, with_hindered: bool = True
) -> list[Task]:
    """Returns a task for each container or replica that needs a node's copies, with its service's latest placement.

    The task of a replica that is not on the node now is only an example, and has no ID.

    Args:
        reader: the cluster state.
        volumes: the names of the copies.
        node_id: their node, which may have been removed.
        with_hindered: also those that own none of the copies, and cannot or will not run there as things are.
    """
    names = frozenset(volumes)
    if not names:
        return []
    found = {(task.service_name, task.slot): task for task in _tasks_on_node(reader, names, node_id)}
    for volume in volumes:
        for task in _owners(reader, copy_on(reader, volume, node_id) or VolumeCopy(), skipped=found):
            found.setdefault((task.service_name, task.slot), task)
    tasks = list(found.values())
    # One replica stands for all those of its service that would join it.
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
            if with_hindered or (may_run(reader, service, task.slot) and not is_excluded):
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
    """Yields a task for each replica that a copy belongs to, if its service still mounts the volume."""
    for entry in copy.replicas:
        for service in reader.find(Service, name=entry.service_name):
            for slot in entry.slots:
                if (entry.service_name, slot) in skipped:
                    continue
                example = task_states.new_task(service, slot, task_id="", now_ms=0)
                if copy.volume in local_volumes(example):
                    yield example


def is_lost_with_node(reader: StoreReader, copy: VolumeCopy) -> bool:
    """Returns whether the removal of a copy's node is a loss that stays on record, and that its tasks wait for."""
    if copy.state != CURRENT or copy.volume.startswith(ORPHAN_PREFIX):
        return False
    if is_volume_protected(reader, copy.volume) or copy.standby.snapshot_id:
        return True
    current = (each for each in copies_of(reader, copy.volume) if each.state == CURRENT and each.id != copy.id)
    others = [each for each in current if reader.get(Node, each.node_id)]
    if others:
        # It is one of several separate copies, unless a service has all its replicas on this one.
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
    """Returns the IDs of the services whose replicas return to a copy. One that is scaled to 0 keeps its first."""
    found = set()
    for task in _owners(reader, copy):
        service = reader.get(Service, task.service_id)
        if service and needs_its_data(service) and (task.slot == 1 or may_run(reader, service, task.slot)):
            found.add(service.id)
    return found

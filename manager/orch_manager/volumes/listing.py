"""Adds what the store knows, such as each copy's state and backups, to the volumes that nodes list."""

from collections.abc import Sequence

from orch_manager.state.owners import owner_by_name
from orch_manager.state.volumes.copies import (
    CURRENT,
    LOST,
    REPLACED,
    UNUSED,
    actual_state,
    copy_on,
    node_name,
    replica_names,
    volume_sources,
)
from orch_manager.state.volumes.protection import has_standby, policies_of
from orch_manager.store.tables import StoreReader
from orch_model.backups.repositories import repository_of
from orch_model.nodes import disk_failure
from orch_model.services.revisions import has_fallback
from orch_model.volumes.drivers import LOCAL, redact
from orch_model.volumes.operations import ACTIVITIES
from orch_model.volumes.policies import SLOT, record_name, slot_patterns
from orch_proto.backups_pb2 import BackupRecord
from orch_proto.control_pb2 import FailoverTrouble, NodeResponse
from orch_proto.node_pb2 import LocalVolume
from orch_proto.objects_pb2 import Node, Operation, Service, Volume, VolumeCopy


def describe(reader: StoreReader, node_id: str, volume: LocalVolume) -> None:
    """Adds what the store knows to a volume that a node has listed, in place.

    That is its redacted driver options, the state of this copy, its last backup, its standby, and the tasks and
    replicas that need it.
    """
    for record in reader.find(Volume, name=volume.name):
        volume.options.update(record.spec.driver_options)
        redact(volume.options)
    copy = copy_on(reader, volume.name, node_id) or VolumeCopy()
    volume.state = actual_state(reader, node_id, volume)
    backups = reader.get(BackupRecord, repository_of(volume.name))
    is_owned = backups is not None and backups.last.team == owner_by_name(reader, Volume, volume.name)
    is_backed_up = is_owned and volume.state not in REPLACED  # Backups are taken of the current copy.
    volume.last_backup_unix_ms = backups.last.time_unix_ms if backups and is_backed_up else 0
    volume.standby_ms = policies_of(reader, volume.name).standby_ms if volume.state in (CURRENT, LOST) else 0
    volume.is_leased = copy.is_leased and copy.state == CURRENT
    volume.damage = disk_failure(reader.get(Node, node_id), with_pool=copy.is_subvolume) or volume.damage
    is_sent = has_standby(reader, copy)
    volume.standby_node = node_name(reader, copy.standby.node_id) if is_sent else ""
    volume.standby_unix_ms = copy.standby.taken_at_unix_ms if is_sent else 0
    volume.is_locked = copy.HasField("lock")
    operations = (
        reader.find(Operation, locks=volume.name) if volume.is_locked or volume.state in (CURRENT, LOST) else []
    )
    volume.activity = ACTIVITIES[operations[0].kind] if operations else ""
    volume.replicas[:] = replica_names(copy.replicas)
    live = [entry for entry in copy.replicas if _is_needed_by(reader, copy, entry.service_name)]
    # Strip the task's ID, leaving SERVICE.SLOT. A global task has its node's ID as its slot.
    running = {task.rpartition(".")[0] for task in volume.used_by}
    volume.needed_by[:] = sorted({*volume.used_by, *(name for name in replica_names(live) if name not in running)})


def _is_needed_by(reader: StoreReader, copy: VolumeCopy, service_name: str) -> bool:
    """Returns whether a service that once mounted a copy still exists, and has not replaced it with another volume."""
    names = {copy.volume, *slot_patterns(copy.volume)}
    for service in reader.find(Service, name=service_name):
        specs = [service.spec, service.previous.spec] if has_fallback(service) else [service.spec]
        sources = {record_name(source) for spec in specs for source in volume_sources(spec.task)}
        # A name with a placeholder other than the slot might expand to this volume's name.
        has_template = any("{{" in source.replace(SLOT, "") for source in sources)
        return bool(copy.anonymous_path or sources & names or has_template)
    return False


def complete_listing(reader: StoreReader, responses: list[NodeResponse], unasked: Sequence[Node], name: str) -> None:
    """Completes the nodes' lists of volumes with what the store knows, in place.

    Each listed volume gets its details from `describe`. A recorded copy that its node did not list is added as missing,
    and a recorded copy on a node in `unasked` as unseen.

    Args:
        reader: the cluster state.
        responses: the nodes' responses, edited in place.
        unasked: the nodes that were not asked or did not answer.
        name: the only volume that was asked for, or an empty string for all.
    """

    def recorded(node_id: str) -> list[str]:
        by_name = {"volume": name} if name else {}
        copies = reader.find(VolumeCopy, node_id=node_id, **by_name)
        return [copy.volume for copy in copies if copy.state != UNUSED]

    for response in responses:
        if response.result.HasField("volume_list"):
            listed = response.result.volume_list
            known = {volume.name for volume in listed.volumes}.union(listed.removed)
            absent = (volume for volume in recorded(response.node_id) if volume not in known)
            listed.volumes.extend(LocalVolume(name=volume, driver=LOCAL, is_missing=True) for volume in absent)
            listed.ClearField("removed")
            listed.ClearField("with_snapshots")
    for node in unasked:
        if volumes := recorded(node.id):
            response = NodeResponse(node_id=node.id, node_hostname=node.description.hostname)
            responses.append(response)
            unseen = (LocalVolume(name=volume, driver=LOCAL, is_unseen=True) for volume in volumes)
            response.result.volume_list.volumes.extend(unseen)
    for response in responses:
        for volume in response.result.volume_list.volumes:
            describe(reader, response.node_id, volume)


def add_failover_troubles(responses: Sequence[NodeResponse], troubles: Sequence[FailoverTrouble]) -> None:
    """Notes in each listed copy why it would not fail over automatically, in place."""
    reasons = {(trouble.node_id, trouble.volume): trouble.why for trouble in troubles}
    for response in responses:
        for volume in response.result.volume_list.volumes:
            volume.failover_obstacle = reasons.get((response.node_id, volume.name), "")


def list_lost(reader: StoreReader, name: str) -> list[NodeResponse]:
    """Returns lists of the volume copies that were lost with removed nodes, as if those nodes had responded.

    `name` is the only volume that was asked for, or an empty string for all.
    """
    responses: dict[str, NodeResponse] = {}
    copies = reader.find(VolumeCopy, volume=name) if name else reader.all(VolumeCopy)
    for copy in copies:
        if copy.state == LOST:
            empty = NodeResponse(node_id=copy.node_id, node_hostname=copy.node_name)
            listed = responses.setdefault(copy.node_id, empty).result.volume_list
            describe(reader, copy.node_id, listed.volumes.add(name=copy.volume, driver=LOCAL))
    return list(responses.values())

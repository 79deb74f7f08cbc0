"""Chooses the node for each new volume that replaces a writable directory, which the client fills before the deploy."""

from collections.abc import Sequence

from orch_manager.stacks.dry_run import DryRun
from orch_manager.state.volumes.copies import CURRENT, copies_of, node_name, stays_with_volumes
from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import StoreReader
from orch_model.labels import DIRECTORY_LABEL
from orch_model.services.modes import is_global
from orch_proto.control_pb2 import VolumePlacement
from orch_proto.objects_pb2 import Service


def place_directory_volumes(
    reader: StoreReader, written: Sequence[StoreObject], service_ids: Sequence[str], now_ms: int
) -> list[VolumePlacement]:
    """Returns where the scheduler would create each volume of a directory that has no data yet.

    `DryRun` explains the arguments.
    """
    changed = {item.id: item for item in written if isinstance(item, Service)}
    services = [changed.get(key) or reader.get(Service, key) for key in service_ids]
    users: dict[str, list[Service]] = {}
    for service in filter(None, services):
        for volume in _new_volumes(reader, service):
            users.setdefault(volume, []).append(service)
    if not users:
        return []
    # A service that does not follow its volumes would create copies on several nodes, so the simulation leaves it out.
    untied = {service.id for each in users.values() for service in each if not _follows_volumes(service)}
    run = DryRun(reader, written, [key for key in service_ids if key not in untied], now_ms)
    run.plans()
    placements = []
    for volume, mounting in users.items():
        tied = [service for service in mounting if service.id not in untied]
        node_id, explanation = _shared_node(run, tied or mounting[:1])
        node = node_name(reader, node_id) if node_id else ""
        placements.append(VolumePlacement(volume=volume, node=node, explanation=explanation))
    return placements


def _new_volumes(reader: StoreReader, service: Service) -> list[str]:
    """Returns the volumes of directories that a service will mount, and that no node has data for."""
    if service.pending_delete or service.is_pending_removal:
        return []
    names = {mount.source for mount in service.spec.task.container.mounts if DIRECTORY_LABEL in mount.volume.labels}
    return [name for name in sorted(names) if all(copy.state != CURRENT for copy in copies_of(reader, name))]


def _follows_volumes(service: Service) -> bool:
    return stays_with_volumes(service.spec.task) and not is_global(service)


def _shared_node(run: DryRun, services: Sequence[Service]) -> tuple[str, str]:
    """Returns the ID of the node that gets the services of one volume, or else "" and the reason why there is none."""
    placements = [run.first_placements[service.id] for service in services if service.id in run.first_placements]
    if not placements:  # They have no tasks yet, like a scheduled job or a stopped service.
        placements = [run.place_one_task(services[0])]
    for placement in placements:
        if not placement.node_id:
            return "", f"service {placement.task.service_name} cannot run: {placement.reason}"
    return placements[0].node_id, ""

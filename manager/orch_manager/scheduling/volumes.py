"""The scheduler's view of where the data of named local volumes is. See docs/reference/volumes.md for the rules."""

from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from typing import Any

from orch_manager.state import task_states
from orch_manager.state.volumes.copies import (
    CURRENT,
    has_started,
    is_replica,
    local_volumes,
    stays_with_volumes,
    volume_sources,
)
from orch_manager.state.volumes.protection import policies_of
from orch_manager.store.tables import StoreReader
from orch_model.labels import DIRECTORY_LABEL
from orch_model.services.constraints import constraints_of
from orch_model.services.modes import is_global
from orch_model.services.task_counts import is_on_node
from orch_model.volumes.protection import is_protected
from orch_proto.objects_pb2 import Service, Task, VolumeCopy
from orch_proto.specs_pb2 import VolumeSpec


@dataclass(slots=True)
class Site:
    """A node that has a volume's data, or will once the tasks that are assigned to it have started."""

    node_id: str
    #: Whether the data came from a container, a job or an import, so that new replicas share it
    #: (`VolumeCopy.is_shared`).
    is_shared: bool
    #: The slots that the data belongs to, by service name.
    replicas: dict[str, set[int]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _Arrival:
    """A task that is assigned to a node but has not started, so its volume copies may not be recorded yet."""

    node_id: str
    volumes: list[str]
    #: Empty for jobs and standalone containers.
    service_name: str
    slot: int


@dataclass(frozen=True, slots=True)
class MountingService:
    """The volumes and placement constraints of a service whose tasks are tied to the nodes with their volumes."""

    volumes: frozenset[str]
    constraints: tuple[str, ...]


class VolumeIndex:
    """The scheduler's index of which nodes have each volume's data.

    It covers the recorded copies of each volume, and the copies that assigned tasks are about to create.
    """

    def __init__(self) -> None:
        self._copies: dict[str, dict[str, VolumeCopy]] = {}
        #: The copies that are locked or not current, by volume name and node ID.
        self.locked_or_not_current: dict[str, dict[str, VolumeCopy]] = {}
        #: The node with each replica's data, as {(volume, service name, slot): {ID: node ID}}. The ID is that of the
        #: current copy, or of an assigned task that has not started yet.
        self._owned: dict[tuple[str, str, int], dict[str, str]] = {}
        self._arrivals: dict[str, dict[str, _Arrival]] = {}
        self._by_task: dict[str, _Arrival] = {}
        self._services: dict[str, dict[str, MountingService]] = {}
        self._by_service: dict[str, MountingService] = {}
        #: The IDs of the services that mount volumes and are being removed.
        self.leaving: set[str] = set()
        self._policies: StoreReader | None = None

    def read_policies_from(self, reader: StoreReader) -> None:
        """Sets the cluster state from which `policies` reads the settings of volumes."""
        self._policies = reader

    def policies(self, volume: str) -> VolumeSpec:
        """Returns the spec with a volume's backup, standby and other policies. It is empty if there are none."""
        return VolumeSpec() if self._policies is None else policies_of(self._policies, volume)

    def is_protected(self, volume: str) -> bool:
        """Returns whether a volume has a backup or a standby."""
        return is_protected(self.policies(volume))

    def has_one_copy(self, volume: str, task: Task) -> bool:
        """Returns whether all tasks share one copy of a task's volume: it is protected, or replaces a directory."""
        mounts = (mount for mount in task.spec.container.mounts if mount.source == volume)
        return self.is_protected(volume) or any(DIRECTORY_LABEL in mount.volume.labels for mount in mounts)

    def put_service(self, service_id: str, service: Service | None) -> None:
        """Indexes the volumes that a service mounts, whether or not it has tasks yet.

        Passing None removes the service from the index.
        """
        if known := self._by_service.pop(service_id, None):
            for volume in known.volumes:
                _discard(self._services, volume, service_id)
        self.leaving.discard(service_id)
        if service is None:
            return
        spec = service.spec.task
        if service.pending_delete:
            if volume_sources(spec):
                self.leaving.add(service_id)
            return
        if is_global(service) or not stays_with_volumes(spec):
            return
        self._by_service[service_id] = mounting = MountingService(frozenset(volume_sources(spec)), constraints_of(spec))
        for volume in mounting.volumes:
            self._services.setdefault(volume, {})[service_id] = mounting

    def other_services(self, volume: str, service_id: str) -> list[MountingService]:
        """Returns the services other than `service_id` that mount a volume and are tied to its node."""
        return [mounting for other_id, mounting in self._services.get(volume, {}).items() if other_id != service_id]

    def put_copy(self, copy: VolumeCopy) -> None:
        """Adds a volume copy (one node's data for a volume) to the index, or updates it."""
        self.drop_copy(copy)
        self._copies.setdefault(copy.volume, {})[copy.node_id] = copy
        if copy.state != CURRENT or copy.HasField("lock"):
            self.locked_or_not_current.setdefault(copy.volume, {})[copy.node_id] = copy
        for key in _owners(copy):
            self._owned.setdefault(key, {})[copy.id] = copy.node_id

    def drop_copy(self, copy: VolumeCopy) -> None:
        """Removes a volume copy from the index."""
        if (known := self.copies(copy.volume).get(copy.node_id)) is not None:
            _discard(self._copies, copy.volume, copy.node_id)
            if copy.node_id in self.locked_or_not_current.get(copy.volume, ()):
                _discard(self.locked_or_not_current, copy.volume, copy.node_id)
            for key in _owners(known):
                _discard(self._owned, key, known.id)

    def put_task(self, task: Task) -> None:
        """Records that an assigned task is about to use its volumes on its node, until the task has started."""
        self.drop_task(task.id)
        is_arriving = task_states.should_run(task) and is_on_node(task)
        if is_arriving and task.spec.container.mounts and not has_started(task):
            name = task.service_name if is_replica(task) else ""
            self._by_task[task.id] = arrival = _Arrival(task.node_id, local_volumes(task), name, task.slot)
            for volume in arrival.volumes:
                self._arrivals.setdefault(volume, {})[task.id] = arrival
                self._owned.setdefault((volume, name, task.slot), {})[task.id] = task.node_id

    def drop_task(self, task_id: str) -> None:
        """Removes a task from the index of assigned tasks that are about to use volumes."""
        if arrival := self._by_task.pop(task_id, None):
            for volume in arrival.volumes:
                _discard(self._arrivals, volume, task_id)
                _discard(self._owned, (volume, arrival.service_name, arrival.slot), task_id)

    def copies(self, volume: str) -> Mapping[str, VolumeCopy]:
        """Returns the recorded copies of a volume by node ID."""
        return self._copies.get(volume, {})

    def own_node(self, volume: str, task: Task) -> str:
        """Returns the ID of the node with the copy of a volume that belongs to a task's replica, or ""."""
        nodes = self._owned.get((volume, task.service_name, task.slot), {}) if is_replica(task) else {}
        return next(iter(nodes.values()), "")

    def sites(self, volume: str) -> list[Site]:
        """Returns the nodes that have a current copy of a volume, or an assigned task that is about to create one."""
        found = {
            node_id: Site(node_id, copy.is_shared, {entry.service_name: set(entry.slots) for entry in copy.replicas})
            for node_id, copy in self.copies(volume).items()
            if copy.state == CURRENT
        }
        for arrival in self._arrivals.get(volume, {}).values():
            site = found.setdefault(arrival.node_id, Site(arrival.node_id, is_shared=not arrival.service_name))
            if arrival.service_name:
                site.replicas.setdefault(arrival.service_name, set()).add(arrival.slot)
        return list(found.values())


def _owners(copy: VolumeCopy) -> set[tuple[str, str, int]]:
    entries = copy.replicas if copy.state == CURRENT else ()
    return {(copy.volume, entry.service_name, slot) for entry in entries for slot in entry.slots if slot}


def _discard(index: dict[Any, dict[str, Any]], key: Hashable, member: str) -> None:
    del index[key][member]
    if not index[key]:
        del index[key]

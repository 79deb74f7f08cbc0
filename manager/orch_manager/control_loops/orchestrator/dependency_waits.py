"""Tracks the services that wait for their dependencies, a migration or a volume move, and ends those waits.

The rules are in `releases.dependencies`, `releases.migrations` and `data_safety`. A dependency may have thousands of
tasks, so its readiness is cached, and only the slots that change are read again.
"""

from collections.abc import Sequence
from functools import partial

from orch_manager.control_loops.orchestrator import sidecars
from orch_manager.control_loops.orchestrator.decisions import ServiceContext
from orch_manager.control_loops.orchestrator.reconcilers import global_nodes
from orch_manager.releases import dependencies
from orch_manager.releases.migrations import with_migrations_checked
from orch_manager.releases.pods import pod_obstacle, rollout_members, waiting_together
from orch_manager.releases.stops import with_start_checked
from orch_manager.scheduling.data_safety.survey import follows_data
from orch_manager.scheduling.data_safety.writes import wait_for_data
from orch_manager.state.pods import pod_services
from orch_manager.store.transaction import Transaction
from orch_model.services.modes import Slot, is_global, is_stopped, slot_of
from orch_model.services.revisions import is_waiting, waits_for_data
from orch_model.services.rollouts import has_running_update, has_unfinished_update
from orch_proto.objects_pb2 import WAIT_REASON_START, Node, Service, Task, Wait


class DependencyWaits:
    """An index of the services that wait for a dependency or a volume, with a cache of each dependency's readiness."""

    def __init__(self) -> None:
        #: The IDs of the waiting services that must be checked again because a dependency has changed, as an ordered
        #: set.
        self.woken: dict[str, None] = {}
        #: The IDs of the waiting services, by the name of each service that they depend on.
        self._waiting: dict[str, dict[str, None]] = {}
        self._readiness: dict[str, dependencies.Readiness] = {}
        #: The IDs of the services that wait for the move of a volume.
        self._awaiting_data: dict[str, None] = {}
        #: The IDs of the services whose rollout was found not to separate any replica from its volumes. An entry is
        #: dropped when its service changes.
        self._near_data: set[str] = set()

    def add(self, service: Service) -> None:
        """Adds a service to the index if it is waiting for its dependencies or for a volume."""
        if waits_for_data(service):
            self._awaiting_data[service.id] = None
        if is_waiting(service):
            for name in _awaited_names(service):
                self._waiting.setdefault(name, {})[service.id] = None

    def remove(self, service: Service) -> None:
        """Removes a service from the index of waiting services."""
        self._awaiting_data.pop(service.id, None)
        for name in _awaited_names(service) & self._waiting.keys():
            self._waiting[name].pop(service.id, None)
            if not self._waiting[name]:
                del self._waiting[name]

    def wake_dependents(self, name: str) -> None:
        """Queues the services that wait for the service `name` to be checked again, by adding them to `woken`."""
        if name in self._waiting:
            self.woken.update(self._waiting[name])

    def wake_for_data(self) -> None:
        """Queues all services that wait for a volume move to be checked again.

        Called after a volume copy or a node has changed.
        """
        self.woken.update(self._awaiting_data)

    def touch(self, service_id: str, slot: Slot) -> None:
        """Marks a slot's cached readiness as stale, because one of its tasks or its node has changed."""
        if readiness := self._readiness.get(service_id):
            readiness.changed.add(slot)

    def forget_readiness(self, service_id: str) -> None:
        """Discards the cached readiness of a service, so that the next check reads all its slots.

        This also discards the cached result of `block_for_data`.
        """
        self._readiness.pop(service_id, None)
        self._near_data.discard(service_id)

    def block_for_data(self, transaction: Transaction, service: Service) -> None:
        """Puts a running rollout into a wait if it would move a service's tasks away from their volumes.

        This applies to every rollout, regardless of how it was started.
        """
        if is_waiting(service) or not has_running_update(service) or service.id in self._near_data:
            return
        found = _data_obstacle(transaction, service)
        if found is None:
            self._near_data.add(service.id)
            return
        for member in rollout_members(transaction, service):
            if member.HasField("previous") and not is_waiting(member):
                transaction.stage(dependencies.with_obstacle(member, found, transaction.now_unix_ms))

    def check(self, transaction: Transaction, service: Service) -> None:
        """Checks what a waiting service and the rest of its pod still wait for, and updates or ends their wait."""
        if service.rollout.wait.migrations:
            edited = with_migrations_checked(transaction, service, transaction.now_unix_ms)
            if edited != service:
                transaction.stage(edited)
            if edited.rollout.wait.migrations or not is_waiting(edited):
                return
            service = edited
        members = waiting_together(transaction, service)
        find = partial(self._dependency, transaction)
        if is_stopped(members[0]) or any(member.rollout.wait.migrations for member in members):
            return
        if members[0].rollout.wait.reason == WAIT_REASON_START:
            edited = with_start_checked(transaction, members[0], find)
            if edited != members[0]:
                transaction.stage(edited)
            if edited.rollout.wait.reason == WAIT_REASON_START or not is_waiting(edited):
                return
            members[0] = edited
        if dependencies.is_abandoned(members[0]):
            return
        found = sidecars.missing_target(transaction, members[0])
        # A service that waits for a volume has already passed its dependencies.
        if found is None and not waits_for_data(members[0]):
            found = pod_obstacle(transaction, members, find)
        if found is None:
            found = _data_obstacle(transaction, members[0])
        for member in members:
            if found is None or found.message != member.rollout.wait.message:
                transaction.stage(dependencies.with_obstacle(member, found, transaction.now_unix_ms))

    def _dependency(self, transaction: Transaction, name: str) -> tuple[Service, dependencies.Readiness] | None:
        service = next(iter(transaction.find(Service, name=name)), None)
        if service is None:
            return None
        if (readiness := self._readiness.get(service.id)) is None:
            used = map(slot_of, transaction.find(Task, service_id=service.id))
            readiness = self._readiness[service.id] = dependencies.Readiness(used)
        for slot in list(readiness.changed):
            tasks = transaction.find(Task, slot=(service.id, slot))
            if is_global(service) and not _counts_node(transaction, service, str(slot), tasks):
                tasks = []  # Tasks on a node that does not count must not make up for missing tasks on nodes that do.
            readiness.record(service, slot, tasks)
        return service, readiness


def _awaited_names(service: Service) -> set[str]:
    return {dependency.service for dependency in service.spec.depends_on}.union(service.rollout.wait.migrations)


def _data_obstacle(transaction: Transaction, service: Service) -> Wait | None:
    if not has_unfinished_update(service) or service.rollout.is_skipped:
        return None
    has_data = any(map(follows_data, pod_services(transaction, service)))
    return wait_for_data(transaction, service) if has_data else None


def _counts_node(transaction: Transaction, service: Service, node_id: str, tasks: Sequence[Task]) -> bool:
    """Returns whether a node counts towards a global service's readiness, given the service's tasks there."""
    node = transaction.get(Node, node_id)
    nodes = {node_id: node} if node else {}
    return bool(global_nodes(ServiceContext(service, tasks, nodes, transaction.now_unix_ms)))

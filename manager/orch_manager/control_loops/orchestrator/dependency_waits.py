"""Ends the waits of services for their dependencies and data. `releases.dependencies` and `data_safety` decide.

A dependency may have thousands of tasks. So its readiness is cached, and only the slots that change are read again.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from orch_manager.control_loops.data_safety.survey import follows_data
from orch_manager.control_loops.data_safety.writes import wait_for_data
from orch_manager.control_loops.orchestrator import sidecars
from orch_manager.control_loops.orchestrator.decisions import ServiceContext
from orch_manager.control_loops.orchestrator.reconcilers import global_nodes
from orch_manager.releases import dependencies
from orch_manager.releases.pods import pod_obstacle, rollout_members, waiting_together
from orch_manager.releases.stops import with_start_checked
from orch_manager.state.pods import pod_services
from orch_manager.store.transaction import Transaction
from orch_model.services.modes import Slot, is_global, is_stopped, slot_of
from orch_model.services.releases import ROLLING, UNFINISHED
from orch_model.services.revisions import is_waiting, waits_for_data
from orch_proto.objects_pb2 import WAIT_REASON_START, Node, Service, Task, Wait


class DependencyWaits:
    """Knows which services wait for which, and how ready the awaited ones are."""

    def __init__(self) -> None:
        #: The IDs of the waiting services with a dependency that has changed, in order.
        self.woken: dict[str, None] = {}
        #: The IDs of the services that wait for others, by the name of each dependency.
        self._waiting: dict[str, dict[str, None]] = {}
        self._readiness: dict[str, dependencies.Readiness] = {}
        #: The IDs of the services that wait for the move of a volume.
        self._awaiting_data: dict[str, None] = {}
        #: The IDs of the services whose rollout was found to stay with its data, until they change.
        self._near_data: set[str] = set()

    def add(self, service: Service) -> None:
        """Notes what a service waits for, if it waits."""
        if waits_for_data(service):
            self._awaiting_data[service.id] = None
        if is_waiting(service):
            for dependency in service.spec.depends_on:
                self._waiting.setdefault(dependency.service, {})[service.id] = None

    def remove(self, service: Service) -> None:
        """Undoes `add`."""
        self._awaiting_data.pop(service.id, None)
        for name in {item.service for item in service.spec.depends_on} & self._waiting.keys():
            self._waiting[name].pop(service.id, None)
            if not self._waiting[name]:
                del self._waiting[name]

    def wake_dependents(self, name: str) -> None:
        """Adds the services that wait for the named one to `woken`."""
        if name in self._waiting:
            self.woken.update(self._waiting[name])

    def wake_for_data(self) -> None:
        """Adds the services that wait for a volume to `woken`, after a change to a copy or a node."""
        self.woken.update(self._awaiting_data)

    def touch(self, service_id: str, slot: Slot) -> None:
        """Notes that a task of a slot, or its node, has changed."""
        if readiness := self._readiness.get(service_id):
            readiness.changed.add(slot)

    def forget_readiness(self, service_id: str) -> None:
        """Makes the next check read all slots of a service."""
        self._readiness.pop(service_id, None)
        self._near_data.discard(service_id)

    def block_for_data(self, transaction: Transaction, service: Service) -> None:
        """Makes a rollout wait if it would take tasks away from their data, however it has begun."""
        if is_waiting(service) or service.update_status.state not in ROLLING or service.id in self._near_data:
            return
        found = _data_obstacle(transaction, service)
        if found is None:
            self._near_data.add(service.id)
            return
        for member in rollout_members(transaction, service):
            if member.HasField("previous") and not is_waiting(member):
                transaction.stage(dependencies.with_obstacle(member, found, transaction.now_unix_ms))

    def check(self, transaction: Transaction, service: Service) -> None:
        """Updates or ends the wait of a service, and of its pod."""
        members = waiting_together(transaction, service)
        find = partial(self._dependency, transaction)
        if is_stopped(members[0]):
            return
        if members[0].wait.reason == WAIT_REASON_START:
            edited = with_start_checked(transaction, members[0], find)
            if edited != members[0]:
                transaction.stage(edited)
            if edited.wait.reason == WAIT_REASON_START or not is_waiting(edited):
                return
            members[0] = edited
        if dependencies.is_abandoned(members[0]):
            return
        found = sidecars.missing_target(transaction, members[0])
        if found is None and not waits_for_data(members[0]):  # that wait comes after the dependencies
            found = pod_obstacle(transaction, members, find)
        if found is None:
            found = _data_obstacle(transaction, members[0])
        for member in members:
            if found is None or found.message != member.wait.message:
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
                tasks = []  # they must not be counted in place of those of a node that counts
            readiness.record(service, slot, tasks)
        return service, readiness


def _data_obstacle(transaction: Transaction, service: Service) -> Wait | None:
    if service.update_status.state not in UNFINISHED or service.is_skipped:
        return None
    has_data = any(map(follows_data, pod_services(transaction, service)))
    return wait_for_data(transaction, service) if has_data else None


def _counts_node(transaction: Transaction, service: Service, node_id: str, tasks: Sequence[Task]) -> bool:
    """Returns whether a node, which has these tasks, counts towards a global service."""
    node = transaction.get(Node, node_id)
    nodes = {node_id: node} if node else {}
    return bool(global_nodes(ServiceContext(service, tasks, nodes, transaction.now_unix_ms)))

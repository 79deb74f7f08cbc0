"""Deletes objects in dependency order: services after their tasks, then a stack's other objects, then the stack."""

from __future__ import annotations

from functools import cache, partial
from typing import Any

from orch_manager.control_loops.orchestrator.rolling_update import UNFINISHED
from orch_manager.state import task_states
from orch_manager.state.faults import attempt, tolerate
from orch_manager.state.objects import find_ingress, referenced_ids, used_ids
from orch_manager.state.stack_versions import needed_ids
from orch_manager.state.volume_copies import without_service
from orch_manager.store.schema import Kind, StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.labels import KEPT_FOR_ROLLBACK, PRUNED_LABEL, is_obsolete
from orch_model.network.ingress import uses_ingress
from orch_proto.objects_pb2 import Config, Network, Node, Secret, Service, Stack, Task, Volume, VolumeCopy


class RemovalLoop:
    """The control loop that deletes objects marked for removal."""

    def __init__(self) -> None:
        self._dirty = False
        #: Whether a replaced or pruned secret or config is still in use.
        self._superseded = False
        #: Whether a network marked for removal still has tasks.
        self._emptying = False
        #: The IDs of removed nodes whose copies of volumes may still be on record.
        self._removed_nodes: set[str] = set()

    def reset(self, reader: StoreReader) -> None:
        """Schedules a full scan, in case a removal was interrupted."""
        self._dirty = True
        self._superseded = True
        self._removed_nodes = {copy.node_id for copy in reader.all(VolumeCopy)} - {node.id for node in reader.all(Node)}

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Schedules a scan when an object is deleted or marked for removal."""
        if isinstance(new, Stack) and isinstance(old, Stack) and new.current.number != old.current.number:
            self._superseded = self._dirty = True  # a version may have left the history
        elif isinstance(new, (Service, Stack, Network)):
            self._dirty = self._dirty or new.pending_delete
        elif new is None and kind in (Task, Service):
            self._dirty = True
        elif new is None and kind is Node:
            self._removed_nodes.add(object_id)
            self._dirty = True
        elif isinstance(new, (Secret, Config)) and is_obsolete(new):
            self._superseded = self._dirty = True
        waits = self._superseded or self._emptying
        if waits and (isinstance(new, Service) or (isinstance(new, Task) and task_states.is_terminal(new))):
            self._dirty = True

    def has_work(self) -> bool:
        """Returns whether a scan is due."""
        return self._dirty

    def step(self, transaction: Transaction) -> int | None:
        """Deletes the marked objects that are no longer in use."""
        if not self._dirty:
            return None
        self._dirty = False
        for service in transaction.all(Service):
            if service.pending_delete and not transaction.find(Task, service_id=service.id):
                if not _leave_copies(transaction, service) or not transaction.can_stage(Service, service.id):
                    self._dirty = True
                    return None
                attempt(service, transaction.stage_delete, Service, service.id)
        self._drop_copies(transaction)
        if self._superseded:
            self._drop_superseded(transaction)
        self._drop_networks(transaction)
        self._drop_ingress(transaction)
        for stack in transaction.all(Stack):
            if not stack.pending_delete:
                continue
            if services := transaction.find(Service, stack_id=stack.id):
                attempt(stack, self._mark_services, transaction, services)
            else:
                attempt(stack, self._remove_rest, transaction, stack)
        return None

    def _mark_services(self, transaction: Transaction, services: list[Service]) -> None:
        """Marks the services of a removed stack that did not fit into the transaction that began the removal."""
        for service in services:
            if service.pending_delete:
                continue
            if not transaction.can_stage(Service, service.id):
                self._dirty = True
                return
            edited = copy_of(service)
            edited.pending_delete = True
            transaction.stage(edited)

    def _drop_copies(self, transaction: Transaction) -> None:
        """Forgets the copies of volumes on removed nodes."""
        for node_id in self._removed_nodes:
            for copy in transaction.find(VolumeCopy, node_id=node_id):
                if not transaction.has_room():
                    self._dirty = True
                    return
                transaction.stage_delete(VolumeCopy, copy.id)
        self._removed_nodes.clear()

    def _drop_networks(self, transaction: Transaction) -> None:
        """Deletes marked networks that no service or task uses."""
        marked = [network for network in transaction.all(Network) if network.pending_delete]
        self._emptying = False
        if not marked:
            return
        users = _ids_in_use(transaction)
        for network in marked:
            if network.id in users:
                self._emptying = True
            elif transaction.can_stage(Network, network.id):
                attempt(network, transaction.stage_delete, Network, network.id)
            else:
                self._dirty = True

    def _drop_ingress(self, transaction: Transaction) -> None:
        """Releases the subnet of the ingress network once no service or task uses it."""
        network = find_ingress(transaction)
        if (
            network is None
            or any(uses_ingress(service.spec.task) for service in transaction.all(Service))
            or any(uses_ingress(task.spec) and not task_states.is_terminal(task) for task in transaction.all(Task))
        ):
            return
        if transaction.can_stage(Network, network.id):
            transaction.stage_delete(Network, network.id)
        else:
            self._dirty = True

    def _drop_superseded(self, transaction: Transaction) -> None:
        """Deletes replaced or pruned secrets and configs once unused, except those kept for a rollback."""
        in_history = cache(partial(_ids_in_history, transaction))
        left = False
        for kind in (Secret, Config):
            items: list[Any] = transaction.all(kind)
            obsolete = filter(is_obsolete, items)
            old = [item for item in obsolete if _was_removed(item) or item.id not in in_history(item.stack_id)]
            if not old:
                continue
            users = _ids_in_use(transaction)
            previous = set().union(*(used_ids(service.previous_spec) for service in transaction.all(Service)))
            for item in old:
                for_rollback = item.id in previous and not _was_removed(item)
                if item.id in users or for_rollback:
                    left = True
                elif not transaction.can_stage(kind, item.id):
                    left = self._dirty = True
                else:
                    transaction.stage_delete(kind, item.id)
        self._superseded = left

    def _remove_rest(self, transaction: Transaction, stack: Stack) -> None:
        """Deletes a stack with its networks, secrets and configs. Volumes are kept because they hold user data."""
        users = _networks_in_use(transaction)
        retained = False
        for kind in (Network, Secret, Config):
            for item in transaction.find(kind, stack_id=stack.id):
                if not transaction.has_room():
                    self._dirty = True
                    return
                if item.id in users:
                    retained = True
                    continue
                transaction.stage_delete(kind, item.id)
        for volume in transaction.find(Volume, stack_id=stack.id):
            if not transaction.has_room():
                self._dirty = True
                return
            freed = copy_of(volume)
            freed.stack_id = ""
            transaction.stage(freed)
        if not retained:
            transaction.stage_delete(Stack, stack.id)


def _leave_copies(transaction: Transaction, service: Service) -> bool:
    """Takes a removed service off the copies of volumes that it shared. Returns whether they all fitted."""
    name = service.spec.annotations.name
    for copy in transaction.find(VolumeCopy, service_name=name):
        if (edited := without_service(copy, name)) != copy:
            if not transaction.has_room():
                return False
            transaction.stage(edited)
    return True


def _was_removed(item: Secret | Config) -> bool:
    """Returns whether a user removed an object by name. It is then not kept for a rollback."""
    return item.spec.annotations.labels.get(PRUNED_LABEL, KEPT_FOR_ROLLBACK) != KEPT_FOR_ROLLBACK


def _ids_in_history(transaction: Transaction, stack_id: str) -> set[str]:
    stack = transaction.get(Stack, stack_id)
    return set().union(*map(needed_ids, (stack.current, *stack.history))) if stack else set()


def _ids_in_use(transaction: Transaction) -> set[str]:
    """Returns the IDs of the networks, secrets and configs that tasks, services or possible rollbacks need."""
    services = transaction.all(Service)
    tasks = [task for task in transaction.all(Task) if not task_states.is_terminal(task)]
    specs = [(service, service.spec) for service in services]
    specs += [(each, each.previous_spec) for each in services if each.update_status.state in UNFINISHED]
    used = [tolerate(service, used_ids, spec) or () for service, spec in specs]
    used += [tolerate(task, referenced_ids, task.spec) or () for task in tasks]
    return set().union(*used, *map(task_states.networks_of, tasks))


def _networks_in_use(transaction: Transaction) -> set[str]:
    return {attachment.target for service in transaction.all(Service) for attachment in service.spec.task.networks}

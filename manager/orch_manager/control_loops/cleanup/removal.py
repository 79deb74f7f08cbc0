"""Deletes objects in dependency order: services after their tasks, then a stack's other objects, then the stack."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache, partial
from itertools import filterfalse

from orch_manager.control_loops.data_safety.copies import is_lost_with_node
from orch_manager.releases.stack_releases import needed_ids
from orch_manager.state import task_states
from orch_manager.state.objects import find_ingress, kept_secret_ids, referenced_ids, used_ids
from orch_manager.state.reconcile_errors import attempt, tolerate
from orch_manager.state.stack_volumes import copies_left_by
from orch_manager.state.volume_copies import LOST, as_lost, predecessors_after_loss, without_service
from orch_manager.store.schema import Kind, StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.labels import KEPT_FOR_ROLLBACK, PRUNED_LABEL, is_obsolete
from orch_model.network.ingress import uses_ingress
from orch_model.services.releases import active_specs
from orch_proto.objects_pb2 import (
    Config,
    Login,
    Network,
    Node,
    Secret,
    Service,
    Stack,
    Task,
    Volume,
    VolumeCopy,
)


class RemovalLoop:
    """The control loop that deletes objects marked for removal."""

    def __init__(self) -> None:
        self._dirty = False
        #: The IDs of the services that may be ready for deletion.
        self._services: dict[str, None] = {}
        #: For each service that is being removed, the ID of one task that it had at the last look.
        self._last_tasks: dict[str, str] = {}
        #: For each marked object that the last scan has kept, the ID of one service or task that still needs it.
        self._dependent_ids: set[str] = set()
        #: The names of the removed nodes whose copies of volumes have yet to be dealt with, by ID.
        self._removed_nodes: dict[str, str] = {}

    def reset(self, reader: StoreReader) -> None:
        """Schedules a full scan, in case a removal was interrupted."""
        self._dirty = True
        self._services = {service.id: None for service in reader.all(Service) if service.pending_delete}
        data_nodes = {copy.node_id for copy in reader.all(VolumeCopy)}
        self._removed_nodes = {key: key for key in sorted(data_nodes) if reader.get(Node, key) is None}

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Schedules a scan when an object is marked for removal, or when what has kept one changes."""
        self._dirty |= object_id in self._dependent_ids
        if isinstance(old, Task) and new is None:
            self._services[old.service_id] = None
        elif isinstance(new, Service) and new.pending_delete:
            self._services[object_id] = None
        elif isinstance(new, Stack):  # a release may have left the history
            self._dirty |= new.pending_delete or (isinstance(old, Stack) and new.current.number != old.current.number)
        elif isinstance(new, Network):
            self._dirty |= new.pending_delete or new.spec.ingress
        elif isinstance(new, (Secret, Config)):
            self._dirty |= is_obsolete(new)
        elif kind is Node and new is None and isinstance(old, Node):
            self._removed_nodes[object_id] = old.description.hostname or object_id

    def has_work(self) -> bool:
        """Returns whether anything may be ready for deletion."""
        return bool(self._dirty or self._services or self._removed_nodes)

    def step(self, transaction: Transaction) -> int | None:
        """Deletes the marked objects that are no longer in use."""
        for service_id in list(self._services):
            service = transaction.get(Service, service_id)
            if service is not None and service.pending_delete and not self._has_tasks(transaction, service_id):
                is_released = _leave_copies(transaction, service) and _drop_logins(transaction, service_id)
                if not is_released or not transaction.can_stage(Service, service_id):
                    return None
                attempt(service, transaction.stage_delete, Service, service_id)
            del self._services[service_id]
        self._drop_copies(transaction)
        if not self._dirty or not transaction.has_room():
            return None
        self._dirty = False
        self._dependent_ids = set()
        self._drop_unused(transaction)
        self._drop_ingress(transaction)
        for stack in transaction.all(Stack):
            if not stack.pending_delete:
                continue
            if services := transaction.find(Service, stack_id=stack.id):
                self._dependent_ids.add(services[-1].id)
                attempt(stack, self._mark_services, transaction, services)
            else:
                attempt(stack, self._remove_rest, transaction, stack)
        return None

    def _has_tasks(self, transaction: Transaction, service_id: str) -> bool:
        """Remembers one task, so that a large service is not listed again for each task that is deleted."""
        task = transaction.get(Task, self._last_tasks.pop(service_id, ""))
        if task is None:
            task = next(reversed(transaction.find(Task, service_id=service_id)), None)
        if task is not None:
            self._last_tasks[service_id] = task.id
        return task is not None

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
        """Records the copies of volumes on removed nodes as lost, or forgets them."""
        for node_id, name in self._removed_nodes.items():
            for copy in transaction.find(VolumeCopy, node_id=node_id):
                if copy.state == LOST:
                    continue
                for predecessor in predecessors_after_loss(transaction, copy):
                    if not transaction.has_room():
                        return
                    transaction.stage(predecessor)
                if not transaction.has_room():
                    return
                if is_lost_with_node(transaction, copy):
                    transaction.stage(as_lost(copy, name))
                else:
                    transaction.stage_delete(VolumeCopy, copy.id)
        self._removed_nodes.clear()

    def _delete_unless_used(self, transaction: Transaction, item: StoreObject, dependent_id: str | None) -> None:
        if dependent_id:
            self._dependent_ids.add(dependent_id)
        elif transaction.can_stage(type(item), item.id):
            attempt(item, transaction.stage_delete, type(item), item.id)
        else:
            self._dirty = True

    def _drop_unused(self, transaction: Transaction) -> None:
        """Deletes marked networks, and replaced or pruned secrets and configs, unless they are used or kept."""
        in_history = cache(partial(_ids_in_history, transaction))
        contents: list[Secret | Config] = [*transaction.all(Secret), *transaction.all(Config)]
        obsolete = filter(is_obsolete, contents)
        old = [item for item in obsolete if _was_removed(item) or item.id not in in_history(item.stack_id)]
        marked: list[StoreObject] = [*old, *(item for item in transaction.all(Network) if item.pending_delete)]
        for_rollback = {item.id for item in old if not _was_removed(item)}
        dependents = _dependents(transaction, {item.id for item in marked}, for_rollback) if marked else {}
        for item in marked:
            self._delete_unless_used(transaction, item, dependents.get(item.id))

    def _drop_ingress(self, transaction: Transaction) -> None:
        """Releases the subnet of the ingress network once no service or task uses it."""
        if (network := find_ingress(transaction)) is not None:
            self._delete_unless_used(transaction, network, _ingress_dependent(transaction))

    def _remove_rest(self, transaction: Transaction, stack: Stack) -> None:
        """Deletes a stack with its logins, networks, secrets and configs. Volumes are kept: they hold user data."""
        if not _drop_logins(transaction, stack.id):
            self._dirty = True
            return
        dependents = {
            key: each.id
            for each in transaction.all(Service)
            for key in kept_secret_ids(each).union(tolerate(each, used_ids, each.spec) or ())
        }
        retained = False
        for kind in (Network, Secret, Config):
            for item in transaction.find(kind, stack_id=stack.id):
                if not transaction.has_room():
                    self._dirty = True
                    return
                retained |= item.id in dependents
                self._delete_unless_used(transaction, item, dependents.get(item.id))
        if not _mark_copies(transaction, stack):
            self._dirty = True
            return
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


def _mark_copies(transaction: Transaction, stack: Stack) -> bool:
    """Notes on copies of volumes how a removed stack has declared them. Returns whether they all fitted."""
    for copy in copies_left_by(transaction, stack):
        if not transaction.has_room():
            return False
        transaction.stage(copy)
    return True


def _drop_logins(transaction: Transaction, owner_id: str) -> bool:
    """Deletes the logins of a removed stack or service. Returns whether they all fitted."""
    for login in transaction.find(Login, owner_id=owner_id):
        if not transaction.has_room():
            return False
        transaction.stage_delete(Login, login.id)
    return True


def _was_removed(item: Secret | Config) -> bool:
    """Returns whether a user removed an object by name. It is then not kept for a rollback."""
    return item.spec.annotations.labels.get(PRUNED_LABEL, KEPT_FOR_ROLLBACK) != KEPT_FOR_ROLLBACK


def _ids_in_history(transaction: Transaction, stack_id: str) -> set[str]:
    stack = transaction.get(Stack, stack_id)
    return set().union(*map(needed_ids, (stack.current, *stack.history))) if stack else set()


def _unfinished(transaction: Transaction) -> Iterator[Task]:
    """Yields the tasks that have not ended. The newest come first, because an update reaches them last."""
    return filterfalse(task_states.is_terminal, reversed(transaction.all(Task)))


def _ingress_dependent(transaction: Transaction) -> str | None:
    """Returns the ID of a service or task that needs the ingress network, if there is one."""
    for service in transaction.all(Service):
        if uses_ingress(service.spec.task):
            return service.id
    for task in _unfinished(transaction):
        if uses_ingress(task.spec):
            return task.id
    return None


def _dependents(transaction: Transaction, wanted: set[str], for_rollback: set[str]) -> dict[str, str]:
    """Returns the ID of a service or task that needs each of these networks, secrets and configs, if there is one."""
    dependents: dict[str, str] = {}
    for service in transaction.all(Service):
        previous = tolerate(service, used_ids, service.previous.spec) or set()
        # A previous revision that can still get tasks keeps all that it uses.
        needed = previous if len(active_specs(service)) > 1 else previous & for_rollback
        needed |= kept_secret_ids(service)
        dependents |= dict.fromkeys(wanted & needed.union(tolerate(service, used_ids, service.spec) or ()), service.id)
    for task in _unfinished(transaction):
        if len(dependents) == len(wanted):
            break
        needed = task_states.networks_of(task).union(tolerate(task, referenced_ids, task.spec) or ())
        dependents |= {key: task.id for key in wanted & needed if key not in dependents}
    return dependents

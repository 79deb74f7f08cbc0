"""Deletes objects in dependency order: services after their tasks, then a stack's other objects, then the stack."""

from collections.abc import Iterator
from functools import cache, partial
from itertools import filterfalse

from orch_manager.releases.stack_releases import needed_ids
from orch_manager.scheduling.data_safety.copies import is_lost_with_node
from orch_manager.state import task_states
from orch_manager.state.objects import find_ingress, kept_secret_ids, referenced_ids, used_ids
from orch_manager.state.reconcile_errors import attempt, tolerate
from orch_manager.state.volumes.anonymous import as_left_by_service, release_unrestorable
from orch_manager.state.volumes.copies import LOST
from orch_manager.state.volumes.copy_changes import as_lost, predecessors_after_loss, without_service
from orch_manager.state.volumes.stacks import copies_left_by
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
        #: For each service that is being removed, the ID of one task that it still had at the last check.
        self._last_tasks: dict[str, str] = {}
        #: The IDs of the services and tasks that kept the last scan from deleting an object. A change to any of them
        #: triggers another scan.
        self._dependent_ids: set[str] = set()
        #: The names of the removed nodes whose volume copies have yet to be marked as lost or deleted, by node ID.
        self._removed_nodes: dict[str, str] = {}

    def reset(self, reader: StoreReader) -> None:
        """Schedules a full scan, in case a removal was interrupted."""
        self._dirty = True
        self._services = {service.id: None for service in reader.all(Service) if service.pending_delete}
        data_nodes = {copy.node_id for copy in reader.all(VolumeCopy)}
        self._removed_nodes = {key: key for key in sorted(data_nodes) if reader.get(Node, key) is None}

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Schedules a scan when an object is marked for removal, or a service or task that used it changes."""
        self._dirty |= object_id in self._dependent_ids
        if isinstance(old, Task) and new is None:
            self._services[old.service_id] = None
        elif isinstance(new, Service) and new.pending_delete:
            self._services[object_id] = None
        # A new release may have pushed an old release out of the history, which frees what was kept for it.
        elif isinstance(new, Stack):
            self._dirty |= new.pending_delete or (isinstance(old, Stack) and new.current.number != old.current.number)
        elif isinstance(new, Network):
            self._dirty |= new.pending_delete or new.spec.ingress
        elif isinstance(new, (Secret, Config)):
            self._dirty |= is_obsolete(new)
        elif kind is Node and new is None and isinstance(old, Node):
            self._removed_nodes[object_id] = old.description.hostname or object_id
        elif isinstance(old, VolumeCopy) and isinstance(new, VolumeCopy) and old.state == LOST != new.state:
            self._removed_nodes[new.node_id] = new.node_name  # A lost anonymous volume was given up.

    def has_work(self) -> bool:
        """Returns whether anything may be ready for deletion."""
        return bool(self._dirty or self._services or self._removed_nodes)

    def step(self, transaction: Transaction) -> int | None:
        """Deletes the objects that are marked for removal and no longer in use."""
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
        # This must finish before a removed stack is deleted, or a new stack with its name could reclaim the volumes.
        if not release_unrestorable(transaction):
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
        """Returns whether a service that is being removed still has any tasks.

        The ID of one remaining task is cached, so that a large service is not listed again for each task that is
        deleted.
        """
        task = transaction.get(Task, self._last_tasks.pop(service_id, ""))
        if task is None:
            task = next(reversed(transaction.find(Task, service_id=service_id)), None)
        if task is not None:
            self._last_tasks[service_id] = task.id
        return task is not None

    def _mark_services(self, transaction: Transaction, services: list[Service]) -> None:
        """Marks the remaining services of a removed stack for deletion.

        These are the services that did not fit into the transaction that began the removal.
        """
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
        """Marks each volume copy on a removed node as lost, or deletes its record if the loss does not matter."""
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
        """Deletes the networks marked for removal and the replaced or pruned secrets and configs.

        An object is kept while a service or task uses it, or while a rollback may need it.
        """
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
        """Deletes the ingress network once no service or task uses it, which releases its subnet."""
        if (network := find_ingress(transaction)) is not None:
            self._delete_unless_used(transaction, network, _ingress_dependent(transaction))

    def _remove_rest(self, transaction: Transaction, stack: Stack) -> None:
        """Deletes a removed stack that has no services left, with its registry logins, networks, secrets and configs.

        The stack's volumes are detached from it and kept, because they contain user data.
        """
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
    """Removes a deleted service from the records of the volume copies that it shared with other services.

    Its anonymous volumes are kept for a rollback, or given up.

    Returns False if the transaction is too full for all the changes.
    """
    name = service.spec.annotations.name
    for copy in transaction.find(VolumeCopy, service_name=name):
        edited = as_left_by_service(transaction, copy) if copy.anonymous_path else without_service(copy, name)
        if edited != copy:
            if not transaction.has_room():
                return False
            transaction.stage(edited)
    return True


def _mark_copies(transaction: Transaction, stack: Stack) -> bool:
    """Records on each volume copy how a removed stack declared the volume, so that this outlives the stack.

    Returns False if the transaction is too full for all the changes.
    """
    for copy in copies_left_by(transaction, stack):
        if not transaction.has_room():
            return False
        transaction.stage(copy)
    return True


def _drop_logins(transaction: Transaction, owner_id: str) -> bool:
    """Deletes the stored registry credentials of a removed stack or service.

    Returns False if the transaction is too full for all the deletions.
    """
    for login in transaction.find(Login, owner_id=owner_id):
        if not transaction.has_room():
            return False
        transaction.stage_delete(Login, login.id)
    return True


def _was_removed(item: Secret | Config) -> bool:
    """Returns whether a user removed a secret or config by name, in which case it is not kept for a rollback."""
    return item.spec.annotations.labels.get(PRUNED_LABEL, KEPT_FOR_ROLLBACK) != KEPT_FOR_ROLLBACK


def _ids_in_history(transaction: Transaction, stack_id: str) -> set[str]:
    stack = transaction.get(Stack, stack_id)
    return set().union(*map(needed_ids, (stack.current, *stack.history))) if stack else set()


def _unfinished(transaction: Transaction) -> Iterator[Task]:
    """Yields all tasks that have not ended, newest first, because a rolling update replaces the newest tasks last."""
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
    """Finds out which of the `wanted` networks, secrets and configs are still needed.

    Returns {object ID: ID of one service or task that needs the object}. The objects in `for_rollback` also count as
    needed if a service's previous revision refers to them.
    """
    dependents: dict[str, str] = {}
    for service in transaction.all(Service):
        previous = tolerate(service, used_ids, service.previous.spec) or set()
        # A previous revision that can still get tasks needs every object that it refers to.
        needed = previous if len(active_specs(service)) > 1 else previous & for_rollback
        needed |= kept_secret_ids(service)
        dependents |= dict.fromkeys(wanted & needed.union(tolerate(service, used_ids, service.spec) or ()), service.id)
    for task in _unfinished(transaction):
        if len(dependents) == len(wanted):
            break
        needed = task_states.networks_of(task).union(tolerate(task, referenced_ids, task.spec) or ())
        dependents |= {key: task.id for key in wanted & needed if key not in dependents}
    return dependents

"""Deletes objects in dependency order: services after their tasks, then a stack's other objects, then the stack."""
# ruff: noqa: ARG002 - every loop has the same methods

from __future__ import annotations

from typing import Any

from orch_manager import task_states as states
from orch_manager.control_loops.orchestrator.rolling_update import UNFINISHED
from orch_manager.labels import PRUNED_LABEL, SUPERSEDED_LABEL
from orch_manager.references import referenced_ids
from orch_manager.store.schema import Kind, StoreObject
from orch_manager.store.tables import StoreReader
from orch_manager.store.workspace import Workspace
from orch_proto.objects_pb2 import Config, Network, Secret, Service, Stack, Task, Volume


class RemovalLoop:
    """The control loop that deletes objects marked for removal."""

    def __init__(self) -> None:
        self._dirty = False
        #: Whether a replaced or pruned secret or config is still in use.
        self._superseded = False
        #: Whether a network marked for removal still has tasks.
        self._emptying = False

    def reset(self, reader: StoreReader) -> None:
        """Schedules a full scan, in case a removal was interrupted."""
        self._dirty = True
        self._superseded = True

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Schedules a scan when an object is deleted or marked for removal."""
        if isinstance(new, (Service, Stack, Network)):
            self._dirty = self._dirty or new.pending_delete
        elif new is None and kind in (Task, Service):
            self._dirty = True
        elif isinstance(new, (Secret, Config)) and _is_obsolete(new):
            self._superseded = self._dirty = True
        waits = self._superseded or self._emptying
        if waits and (isinstance(new, Service) or (isinstance(new, Task) and states.has_ended(new))):
            self._dirty = True

    def has_work(self) -> bool:
        """Returns whether a scan is due."""
        return self._dirty

    def step(self, workspace: Workspace) -> int | None:
        """Deletes the marked objects that are no longer in use."""
        if not self._dirty:
            return None
        self._dirty = False
        for service in workspace.all(Service):
            if service.pending_delete and not workspace.find(Task, service_id=service.id):
                if not workspace.may_touch(Service, service.id):
                    self._dirty = True
                    return None
                workspace.delete(Service, service.id)
        self._drop_superseded(workspace)
        self._drop_networks(workspace)
        for stack in workspace.all(Stack):
            if not stack.pending_delete:
                continue
            if services := workspace.find(Service, stack_id=stack.id):
                self._mark_services(workspace, services)
            else:
                self._remove_rest(workspace, stack)
        return None

    def _mark_services(self, workspace: Workspace, services: list[Service]) -> None:
        """Marks the services of a removed stack that did not fit into the transaction that began the removal."""
        for service in services:
            if service.pending_delete:
                continue
            if not workspace.may_touch(Service, service.id):
                self._dirty = True
                return
            edited = workspace.edit(service)
            edited.pending_delete = True
            workspace.put(edited)

    def _drop_networks(self, workspace: Workspace) -> None:
        """Deletes marked networks that no service or task uses."""
        parting = [network for network in workspace.all(Network) if network.pending_delete]
        self._emptying = False
        if not parting:
            return
        users = _ids_in_use(workspace)
        for network in parting:
            if network.id in users:
                self._emptying = True
            elif workspace.may_touch(Network, network.id):
                workspace.delete(Network, network.id)
            else:
                self._dirty = True

    def _drop_superseded(self, workspace: Workspace) -> None:
        """Deletes unused replaced and pruned secrets and configs. Replaced ones stay for a manual rollback."""
        left = False
        for kind in (Secret, Config):
            items: list[Any] = workspace.all(kind)
            old = [item for item in items if _is_obsolete(item)]
            if not old:
                continue
            users = _ids_in_use(workspace)
            previous = set().union(*(referenced_ids(each.previous_spec.task) for each in workspace.all(Service)))
            for item in old:
                for_rollback = item.id in previous and PRUNED_LABEL not in item.spec.annotations.labels
                if item.id in users or for_rollback:
                    left = True
                elif not workspace.may_touch(kind, item.id):
                    left = self._dirty = True
                else:
                    workspace.delete(kind, item.id)
        self._superseded = left

    def _remove_rest(self, workspace: Workspace, stack: Stack) -> None:
        """Deletes a stack with its networks, secrets and configs. Volumes are kept because they hold user data."""
        users = _networks_in_use(workspace)
        kept = False
        for kind in (Network, Secret, Config):
            for item in workspace.find(kind, stack_id=stack.id):
                if not workspace.has_room():
                    self._dirty = True
                    return
                if item.id in users:
                    kept = True
                    continue
                workspace.delete(kind, item.id)
        for volume in workspace.find(Volume, stack_id=stack.id):
            if not workspace.has_room():
                self._dirty = True
                return
            freed = workspace.edit(volume)
            freed.stack_id = ""
            workspace.put(freed)
        if not kept:
            workspace.delete(Stack, stack.id)


def _is_obsolete(item: Secret | Config) -> bool:
    return any(label in item.spec.annotations.labels for label in (SUPERSEDED_LABEL, PRUNED_LABEL))


def _ids_in_use(workspace: Workspace) -> set[str]:
    """Returns the IDs of the networks, secrets and configs that tasks, services or possible rollbacks need."""
    services = workspace.all(Service)
    tasks = [task for task in workspace.all(Task) if not states.has_ended(task)]
    specs = [service.spec.task for service in services] + [task.spec for task in tasks]
    specs += [service.previous_spec.task for service in services if service.update_status.state in UNFINISHED]
    return set().union(*map(referenced_ids, specs), *map(states.networks_of, tasks))


def _networks_in_use(workspace: Workspace) -> set[str]:
    return {attachment.target for service in workspace.all(Service) for attachment in service.spec.task.networks}

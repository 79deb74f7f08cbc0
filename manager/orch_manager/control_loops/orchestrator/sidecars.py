"""Reads and writes the store on behalf of the decisions in `pods`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from orch_manager.control_loops.orchestrator import pods
from orch_manager.control_loops.orchestrator.decisions import Decisions, ServiceContext
from orch_manager.control_loops.orchestrator.rolling_update import SetUpdateState
from orch_manager.releases.changes import with_new_spec
from orch_manager.releases.dependencies import with_obstacle
from orch_manager.releases.pods import is_given_up, rollout_members, with_rollout_of
from orch_manager.releases.stops import as_started, as_stopped
from orch_manager.state import task_states
from orch_manager.state.objects import copy_spec
from orch_manager.state.pods import is_open, main_task_of, target_service
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.services.modes import Slot, is_global, is_stopped, slot_of
from orch_model.services.pods import keeps_sidecar_target, pod_revision, sidecar_target
from orch_model.services.releases import UNFINISHED
from orch_model.services.revisions import belongs_to, is_waiting
from orch_proto.objects_pb2 import WAIT_REASON_SIDECAR_TARGET, Service, Task, Wait


class SidecarIndex:
    """The sidecars of each service, which need a decision whenever it or one of its tasks changes."""

    def __init__(self) -> None:
        #: By the name of a target, the names of its sidecars by ID.
        self._by_target: dict[str, dict[str, str]] = {}

    def observe(self, old: Service | None, new: Service | None) -> None:
        """Notes a change to a service."""
        if old:
            for target in _target_names(old) & self._by_target.keys():
                self._by_target[target].pop(old.id, None)
                if not self._by_target[target]:
                    del self._by_target[target]
        if new:
            for target in _target_names(new):
                self._by_target.setdefault(target, {})[new.id] = new.spec.annotations.name

    def behind(self, name: str) -> Iterator[str]:
        """Yields the IDs of the services that share a service's network, directly or through others."""
        names = [name]
        for each in names:
            for service_id, sidecar in self._by_target.get(each, {}).items():
                if sidecar not in names:
                    names.append(sidecar)
                    yield service_id


def _target_names(service: Service) -> set[str]:
    return {sidecar_target(service.spec.task), sidecar_target(service.previous.spec.task)} - {""}


def missing_target(reader: StoreReader, service: Service) -> Wait | None:
    """Returns what a sidecar waits for if its target is gone, or has returned to a revision without it."""
    name = sidecar_target(service.spec.task)
    target = target_service(reader, service.spec)
    if not name:
        return None
    if target is None or target.pending_delete:
        message = f"waits for its main service {name}, which was removed: deploy both again, or remove this one"
    elif service.is_pending_removal and is_given_up(reader, service):
        message = f"it came with a release of {name} that was rolled back"
    elif pod_revision(target) != pod_revision(service) and not service.is_pending_removal:
        message = f"waits for its main service {name}, which was rolled back: deploy both again, or remove this one"
    else:
        return None
    return Wait(reason=WAIT_REASON_SIDECAR_TARGET, service=name, message=message)


def follow_stop(transaction: Transaction, service: Service) -> None:
    """Stops or starts a service that has joined a pod, because a pod runs only as a whole."""
    target = target_service(transaction, service.spec)
    if target is None or is_stopped(target) == is_stopped(service):
        return
    now_ms = transaction.now_unix_ms
    transaction.stage(as_stopped(service, now_ms) if is_stopped(target) else as_started(transaction, service, now_ms))


def follow_count(transaction: Transaction, service: Service) -> None:
    """Gives a sidecar the number of tasks that its target has."""
    edited = copy_of(service)
    target = target_service(transaction, service.spec)
    if missing := missing_target(transaction, service):
        edited = with_obstacle(service, missing, transaction.now_unix_ms)
        if service.rolls_with_pod:
            edited.ClearField("update_status")
    elif target is not None and is_global(target) == is_global(service):
        edited.spec.mode.CopyFrom(target.spec.mode)
        edited.idle_since_unix_ms = target.idle_since_unix_ms
        if target.HasField("global_nodes"):
            edited.global_nodes = target.global_nodes
    if edited != service:
        transaction.stage(edited)


def follow_rollout(transaction: Transaction, context: ServiceContext) -> None:
    """Shows the rollout of its pod on a sidecar. If the sidecar has been restarted, it restarts the pod first."""
    service = context.service
    main = rollout_members(transaction, service)[0]
    waits_alone = is_waiting(service) and not is_waiting(main)
    if main.id == service.id or waits_alone:
        return
    outdated = (task for task in context.tasks if task_states.should_run(task) and not belongs_to(task, service))
    main_tasks = (main_task_of(transaction, task) for task in outdated)
    # The main service's rollout would not replace an outdated task in a pod whose main task is up to date.
    if any(task.service_id == main.id and is_open(task) and belongs_to(task, main) for task in main_tasks):
        spec = copy_spec(main.spec)
        spec.task.force_update += 1
        main = with_new_spec(main, spec, context.now_ms)
        transaction.stage(main)
    edited = with_rollout_of(service, main, context.now_ms)
    if edited != service:
        transaction.stage(edited)


def with_sidecar_tasks(reader: StoreReader, context: ServiceContext) -> ServiceContext:
    """Adds what the rollout of a pod's main service needs to know about the other members."""
    if context.service.update_status.state not in UNFINISHED:
        return context
    by_slot: dict[Slot, list[Task]] = {}
    for sidecar in rollout_members(reader, context.service)[1:]:
        for task in reader.find(Task, service_id=sidecar.id):
            if belongs_to(task, sidecar):
                by_slot.setdefault(slot_of(task), []).append(task)
    return replace(context, sidecar_tasks=by_slot) if by_slot else context


def decide(reader: StoreReader, context: ServiceContext) -> Decisions:
    """Calls `pods.decide` with the target's tasks."""
    target = target_service(reader, context.service.spec)
    is_usable = target is not None and is_global(target) == is_global(context.service)
    tasks = reader.find(Task, service_id=target.id) if target and is_usable else ()
    former = None if keeps_sidecar_target(context.service) else target_service(reader, context.service.previous.spec)
    if former is not None and former.is_pending_removal and former.team == context.service.team:
        tasks = [*tasks, *reader.find(Task, service_id=former.id)]  # it serves until the new service has succeeded
    return pods.decide(context, tasks)


def decide_update(reader: StoreReader, context: ServiceContext) -> tuple[Decisions, SetUpdateState | None]:
    """Calls `pods.decide_update` with the main tasks."""
    main_tasks = {task.id: main_task_of(reader, task) for task in context.tasks if task_states.should_run(task)}
    if is_global(context.service):  # it belongs only on the nodes of its target
        used = {task.node_id for task in main_tasks.values()}
        context = replace(context, nodes={key: node for key in used if (node := context.nodes.get(key))})
    return pods.decide_update(context, main_tasks)

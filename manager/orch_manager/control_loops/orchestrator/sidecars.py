"""Keeps sidecars in step with their target services, and does the store access for the decisions in `pods`."""

from collections.abc import Iterator
from dataclasses import replace

from orch_manager.control_loops.orchestrator import pods
from orch_manager.control_loops.orchestrator.decisions import Decisions, ServiceContext
from orch_manager.control_loops.orchestrator.rolling_update import UpdateChange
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
from orch_model.services.revisions import belongs_to, is_waiting
from orch_model.services.rollouts import forget_update, has_unfinished_update
from orch_proto.objects_pb2 import WAIT_REASON_SIDECAR_TARGET, Service, Task, Wait


class SidecarIndex:
    """An index from each service to its sidecars, which are reconciled whenever that service or its tasks change."""

    def __init__(self) -> None:
        #: The sidecars of each target, as {target name: {sidecar ID: sidecar name}}.
        self._by_target: dict[str, dict[str, str]] = {}

    def observe(self, old: Service | None, new: Service | None) -> None:
        """Updates the index after a service was created, changed or deleted."""
        if old:
            for target in _target_names(old) & self._by_target.keys():
                self._by_target[target].pop(old.id, None)
                if not self._by_target[target]:
                    del self._by_target[target]
        if new:
            for target in _target_names(new):
                self._by_target.setdefault(target, {})[new.id] = new.spec.annotations.name

    def behind(self, name: str) -> Iterator[str]:
        """Yields the IDs of the sidecars that share a service's network namespace, directly or indirectly."""
        names = [name]
        for each in names:
            for service_id, sidecar in self._by_target.get(each, {}).items():
                if sidecar not in names:
                    names.append(sidecar)
                    yield service_id


def _target_names(service: Service) -> set[str]:
    return {sidecar_target(service.spec.task), sidecar_target(service.previous.spec.task)} - {""}


def missing_target(reader: StoreReader, service: Service) -> Wait | None:
    """Returns a `Wait` for a sidecar whose target service was removed, or rolled back to a revision without it.

    Returns None if the target is in order, or if the service is not a sidecar.
    """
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
    """Stops or starts a sidecar to match its target service, because a pod runs only as a whole."""
    target = target_service(transaction, service.spec)
    if target is None or is_stopped(target) == is_stopped(service):
        return
    now_ms = transaction.now_unix_ms
    transaction.stage(as_stopped(service, now_ms) if is_stopped(target) else as_started(transaction, service, now_ms))


def follow_count(transaction: Transaction, service: Service) -> None:
    """Copies the replica count and idle state of a sidecar's target service to the sidecar.

    If the target is missing, the sidecar is marked as waiting instead.
    """
    edited = copy_of(service)
    target = target_service(transaction, service.spec)
    if missing := missing_target(transaction, service):
        edited = with_obstacle(service, missing, transaction.now_unix_ms)
        if service.rollout.rolls_with_pod:
            forget_update(edited)
    elif target is not None and is_global(target) == is_global(service):
        edited.spec.mode.CopyFrom(target.spec.mode)
        edited.idle_since_unix_ms = target.idle_since_unix_ms
        if target.HasField("global_nodes"):
            edited.global_nodes = target.global_nodes
    if edited != service:
        transaction.stage(edited)


def follow_rollout(transaction: Transaction, context: ServiceContext) -> None:
    """Copies the update status of a pod's main service to a sidecar that is rolled out with the pod.

    If the sidecar has outdated tasks in pods that are otherwise up to date, for example because only the sidecar was
    restarted, this first forces an update of the main service so that those pods are replaced.
    """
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
    """Returns the context of a pod's main service, with the sidecars' tasks of the new revision added.

    The main service's rollout needs these tasks to evaluate whole pods. Outside a rollout, the context is returned
    unchanged.
    """
    if not has_unfinished_update(context.service):
        return context
    by_slot: dict[Slot, list[Task]] = {}
    for sidecar in rollout_members(reader, context.service)[1:]:
        for task in reader.find(Task, service_id=sidecar.id):
            if belongs_to(task, sidecar):
                by_slot.setdefault(slot_of(task), []).append(task)
    return replace(context, sidecar_tasks=by_slot) if by_slot else context


def decide(reader: StoreReader, context: ServiceContext) -> Decisions:
    """Returns the actions that keep one task of a sidecar beside each task of its target service.

    This reads the target's tasks from the store, and passes them to `pods.decide`.
    """
    target = target_service(reader, context.service.spec)
    is_usable = target is not None and is_global(target) == is_global(context.service)
    tasks = reader.find(Task, service_id=target.id) if target and is_usable else ()
    former = None if keeps_sidecar_target(context.service) else target_service(reader, context.service.previous.spec)
    if former is not None and former.is_pending_removal and former.team == context.service.team:
        # The former target serves until the new service has succeeded.
        tasks = [*tasks, *reader.find(Task, service_id=former.id)]
    return pods.decide(context, tasks)


def decide_update(reader: StoreReader, context: ServiceContext) -> tuple[Decisions, UpdateChange | None]:
    """Returns the next actions of a sidecar's update, and its new update status if that has changed.

    This looks up the main task of each of the sidecar's pods, and passes them to `pods.decide_update`.
    """
    main_tasks = {task.id: main_task_of(reader, task) for task in context.tasks if task_states.should_run(task)}
    if is_global(context.service):  # A global sidecar belongs only on the nodes of its target.
        used = {task.node_id for task in main_tasks.values()}
        context = replace(context, nodes={key: node for key in used if (node := context.nodes.get(key))})
    return pods.decide_update(context, main_tasks)

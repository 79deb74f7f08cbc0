"""Defines what a wait asks of its services after a deploy, a removal, a scaling or a rebalance. It does no I/O."""

from __future__ import annotations

import copy
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from orch_manager.service_status.rollout_progress import CrashLog, evaluate_services
from orch_manager.service_status.states import (
    CONVERGED,
    FAILED,
    WORKING,
    set_state,
)
from orch_manager.service_status.task_progress import evaluate_removal, short_name
from orch_manager.state.queries import name_of
from orch_model.services.canary import canary_count, has_canary
from orch_model.services.modes import (
    desired_tasks,
    is_job,
    is_scheduled,
    is_stopped,
    slot_of,
)
from orch_model.services.rebalance_moves import ARRIVING, QUEUED, describe, is_moving
from orch_model.services.releases import is_in_release
from orch_model.services.revisions import belongs_to, has_fallback, is_waiting, without_new_revision
from orch_model.services.rollout_status import monitor_period_ms
from orch_model.services.rollout_warnings import rollout_warnings
from orch_model.services.rollouts import forget_update, update_state, was_rolled_back
from orch_model.services.task_counts import should_run
from orch_proto.control_pb2 import ServiceStatus
from orch_proto.objects_pb2 import ROLLOUT_PHASE_MONITORING, ROLLOUT_PHASE_SUCCEEDED, Node, RolloutUpdate, Service, Task
from orch_proto.types_pb2 import (
    TASK_STATE_REMOVE,
    UPDATE_STATE_PAUSED,
    UPDATE_STATE_ROLLBACK_COMPLETED,
)


@dataclass(frozen=True, slots=True)
class Observed:
    """The part of the cluster's state that concerns a goal, at one moment."""

    #: The services that must converge or disappear, ordered by name.
    services: Sequence[Service]
    #: Their tasks, including finished ones, by service ID.
    tasks: Mapping[str, Sequence[Task]]
    #: Those of the tasks' nodes that are down, by ID.
    down: Mapping[str, Node]
    now_ms: int


class Goal:
    """The condition that a wait checks: some services must converge, and removed services must disappear.

    Subclasses define the conditions for scaling, draining and rebalancing.

    Args:
        names: the full names of the services that must converge.
        since_ms: when the awaited change began. Earlier rollbacks and crashes are ignored.
        removed: the IDs of the services, or of the stack, that must disappear.
    """

    def __init__(self, names: Collection[str], since_ms: int, removed: Collection[str] = ()) -> None:
        self.names = frozenset(names)
        self.since_ms = since_ms
        self.removed = frozenset(removed)
        self._crashes = CrashLog(since_ms)

    def evaluate(self, observed: Observed) -> list[ServiceStatus]:
        """Returns the status of each service, ordered by name. A removed service is listed until it is gone."""
        stored = [each for each in observed.services if name_of(each) in self.names and not each.pending_delete]
        views = []
        tasks = {}
        for service in stored:
            view, tasks[service.id] = self._view(service, observed.tasks[service.id])
            views.append(view)
        found = evaluate_services(views, tasks, observed.down, since_ms=self.since_ms, now_ms=observed.now_ms)
        for status, service, view in zip(found, stored, views, strict=True):
            status.warnings.extend(rollout_warnings(service, observed.tasks[service.id], self.since_ms))
            if not (is_scheduled(service) or is_stopped(service)):
                self._crashes.report(status, view, tasks[service.id])
        for name in self.names.difference(map(name_of, stored)):
            found.append(ServiceStatus(name=name, state=FAILED, reason="it has been removed"))
        removed = [each for each in observed.services if self.removed & {each.id, each.stack_id}]
        if removed and not _is_about_to_succeed(observed.services, found):
            # A service pending removal stays until the release has succeeded, so waiting for it would only time out.
            removed = [each for each in removed if each.pending_delete or not each.is_pending_removal]
        found += [evaluate_removal(service, observed.tasks[service.id], observed.down) for service in removed]
        return sorted(found, key=lambda each: each.name)

    def monitor_period_ms(self, service: Service) -> int:
        """Returns for how long this goal may watch a running task of a service before it accepts the task."""
        view, _ = self._view(service, ())
        return monitor_period_ms(view)

    def concerns(self, task: Task) -> bool:
        """Returns whether the user should be told if a task of the observed services cannot confirm its stop."""
        del task
        return True

    def must_stop(self, task: Task) -> bool:
        """Returns whether stopping the task is the purpose of the change, rather than a step in replacing the task."""
        return task.desired_state == TASK_STATE_REMOVE

    def _view(self, stored: Service, tasks: Sequence[Task]) -> tuple[Service, Sequence[Task]]:
        """Returns the service and tasks to evaluate, without the aspects that this goal does not wait for.

        The base class hides only a rollback that had completed before the change began, and the rollback of a
        job, because only a job's run says whether it works.
        """
        if is_job(stored) and was_rolled_back(stored):
            stored = copy.deepcopy(stored)
            forget_update(stored)
        return self._without_old_rollback(stored), tasks

    def _without_old_rollback(self, service: Service) -> Service:
        status = service.rollout.update
        if update_state(service) == UPDATE_STATE_ROLLBACK_COMPLETED and 0 < status.completed_at_unix_ms < self.since_ms:
            service = copy.deepcopy(service)
            service.rollout.update.kind = RolloutUpdate.KIND_UPDATE
        return service


class ScaleGoal(Goal):
    """The goal of scaling: services must reach their replica counts, even if a rollout is waiting or paused."""

    def _view(self, stored: Service, tasks: Sequence[Task]) -> tuple[Service, Sequence[Task]]:
        is_paused_or_waiting = has_fallback(stored) and (
            is_waiting(stored) or update_state(stored) == UPDATE_STATE_PAUSED
        )
        if not is_paused_or_waiting or is_job(stored):
            return super()._view(stored, tasks)
        service = without_new_revision(stored)
        service.rollout.phase = ROLLOUT_PHASE_SUCCEEDED  # the stored status is about the new revision
        if has_canary(stored):
            _, are_additional = canary_count(stored, desired_tasks(stored) or 0)
            if are_additional:
                tasks = [task for task in tasks if not belongs_to(task, stored)]
        # Ignore a task of the new revision if an older task is still live in its slot.
        kept = {slot_of(task) for task in tasks if should_run(task) and not belongs_to(task, stored)}
        tasks = [task for task in tasks if not (belongs_to(task, stored) and slot_of(task) in kept)]
        return service, [_as_current(task, service) if should_run(task) else task for task in tasks]


class RebalanceGoal(Goal):
    """The goal of a rebalance: the planned task moves must finish, and their services must converge.

    An abandoned move counts as a failure.
    """

    def __init__(self, names: Collection[str], since_ms: int, task_ids: Collection[str]) -> None:
        super().__init__(names, since_ms)
        self._task_ids = frozenset(task_ids)

    def evaluate(self, observed: Observed) -> list[ServiceStatus]:
        """Returns the status of each service that has tasks to move, ordered by name."""
        found = {each.name: each for each in super().evaluate(observed)}
        for service in observed.services:
            if service.reconcile_error:
                continue
            status = found[name_of(service)]
            tasks = sorted(observed.tasks[service.id], key=lambda task: task.meta.created_at_unix_ms)
            planned = [task for task in tasks if task.id in self._task_ids and should_run(task)]
            if left := sorted(filter(is_moving, planned), key=lambda task: (task.move.state == QUEUED, task.slot)):
                set_state(
                    status, WORKING, f"moving {short_name(left[0])} to {left[0].move.node_name} ({len(left)} left)"
                )
            elif planned:  # These tasks are not moving and have not been told to stop, so their moves were abandoned.
                slots = {task.slot for task in planned}
                reason = "; ".join(f"{short_name(task)} keeps running: {describe(task.move)}" for task in planned[:3])
                new = [task for task in tasks if task.slot in slots and task.move.state == ARRIVING]
                set_state(status, FAILED, reason, next((task.id for task in reversed(new) if task.status.error), ""))
        return list(found.values())


def _is_about_to_succeed(services: Sequence[Service], awaited: Sequence[ServiceStatus]) -> bool:
    """Returns whether a stack's release is about to succeed, after which the leader removes its pruned services.

    This requires that all `awaited` services have converged, and that no rollout of the release is unfinished or has
    failed.
    """
    phases = {service.rollout.phase for service in services if is_in_release(service)}
    has_converged = all(each.state == CONVERGED for each in awaited)
    return has_converged and phases <= {ROLLOUT_PHASE_SUCCEEDED, ROLLOUT_PHASE_MONITORING}


def _as_current(task: Task, service: Service) -> Task:
    if belongs_to(task, service):
        return task
    task = copy.deepcopy(task)
    task.spec.placement.CopyFrom(service.spec.task.placement)
    task.spec_version = service.spec_version
    return task

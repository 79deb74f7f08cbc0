"""Defines what a wait asks of its services after a deploy, a removal, a scaling or a rebalance. It does no I/O."""

import copy
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import override

from orch_manager.service_status.pods import apply_pods
from orch_manager.service_status.rollout_progress import (
    CrashLog,
    crash_loop_reason,
    evaluate_with_rollout,
)
from orch_manager.service_status.states import CONVERGED, FAILED, UNPLACED, UNREACHABLE, WORKING, set_state
from orch_manager.service_status.task_progress import (
    evaluate_removal,
    permanent_failure,
    short_name,
    stable_endpoint,
    unreachable_reason,
    waiting_reason,
    waiting_to_stop,
)
from orch_manager.state.queries import name_of
from orch_model.services.canary import canary_count, has_canary
from orch_model.services.modes import desired_tasks, is_job, is_scheduled, is_stopped
from orch_model.services.rebalance_moves import ARRIVING, QUEUED, describe, is_moving
from orch_model.services.releases import is_in_release
from orch_model.services.revisions import belongs_to, has_fallback, is_waiting, without_new_revision
from orch_model.services.rollout_status import RolloutInputs, monitor_period_ms, slot_criteria
from orch_model.services.rollout_warnings import rollout_warnings
from orch_model.services.rollouts import forget_update, update_state, was_rolled_back
from orch_model.services.slot_health import WORKING_CLASSES, SlotClass, SlotHealth, classify_slots
from orch_model.services.task_counts import count_tasks, is_stopping, should_run
from orch_model.services.vacancies import is_unplaced
from orch_proto.control_pb2 import ServiceStatus
from orch_proto.objects_pb2 import ROLLOUT_PHASE_MONITORING, ROLLOUT_PHASE_SUCCEEDED, Node, RolloutUpdate, Service, Task
from orch_proto.types_pb2 import (
    TASK_STATE_REMOVE,
    TASK_STATE_RUNNING,
    UPDATE_STATE_PAUSED,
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
        found = apply_pods(stored, {name_of(each): self._status(each, observed) for each in stored})
        for status, service in zip(found, stored, strict=True):
            status.warnings.extend(rollout_warnings(service, observed.tasks[service.id], self.since_ms))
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
        return monitor_period_ms(service)

    def concerns(self, task: Task) -> bool:
        """Returns whether the user should be told if a task of the observed services cannot confirm its stop."""
        del task
        return True

    def must_stop(self, task: Task) -> bool:
        """Returns whether stopping the task is the purpose of the change, rather than a step in replacing the task."""
        return task.desired_state == TASK_STATE_REMOVE

    def _status(self, service: Service, observed: Observed) -> ServiceStatus:
        """Returns the status of one service, without regard to its dependencies and its pod."""
        tasks = observed.tasks[service.id]
        view = _without_irrelevant_rollback(service, self.since_ms)
        status = evaluate_with_rollout(view, tasks, observed.down, since_ms=self.since_ms, now_ms=observed.now_ms)
        if not (is_scheduled(service) or is_stopped(service)):
            self._crashes.report(status, service, tasks)
        return status

    def _judge_slots(
        self,
        status: ServiceStatus,
        service: Service,
        slots: Sequence[SlotHealth | None],
        history: Sequence[Task],
        observed: Observed,
    ) -> None:
        """Sets a service's state from the slots that must work, with the worst as the reason. None is a missing one."""
        unwell = [slot for slot in slots if slot is not None and slot.kind not in WORKING_CLASSES]
        away = [slot.task for slot in unwell if slot.kind is SlotClass.UNREACHABLE]
        waiting = [slot.task for slot in unwell if slot.task.status.state != TASK_STATE_RUNNING]
        if looping := [slot for slot in unwell if slot.kind is SlotClass.CRASH_LOOPING]:
            set_state(status, FAILED, *crash_loop_reason(looping[0].crashed))
        elif exhausted := [slot.task for slot in unwell if slot.kind is SlotClass.FAILED]:
            set_state(status, FAILED, *permanent_failure(exhausted))
        elif None in slots:
            set_state(status, WORKING, "")
        elif not unwell:
            set_state(status, CONVERGED, "")
        elif len(away) == len(unwell):
            set_state(status, UNREACHABLE, unreachable_reason(away, observed.down))
        elif waiting:
            lacks_only_nodes = all(is_unplaced(slot.task) or slot.kind is SlotClass.UNREACHABLE for slot in unwell)
            set_state(
                status, UNPLACED if lacks_only_nodes else WORKING, *waiting_reason(waiting, history, self.since_ms)
            )
        else:
            period_s = self.monitor_period_ms(service) / 1000
            set_state(status, WORKING, f"checking that new tasks stay up for {period_s:g} s")


class ScaleGoal(Goal):
    """The goal of scaling: services must reach their replica counts, even if a rollout is waiting or paused."""

    @override
    def _status(self, service: Service, observed: Observed) -> ServiceStatus:
        is_held = has_fallback(service) and (is_waiting(service) or update_state(service) == UPDATE_STATE_PAUSED)
        desired = desired_tasks(service)
        if not is_held or desired is None or is_job(service) or is_stopped(service) or service.reconcile_error:
            return super()._status(service, observed)
        # The stable revision fills the new slots, but a task of either revision counts as a replica.
        stable = without_new_revision(service)
        tasks = observed.tasks[service.id]
        if has_canary(service) and canary_count(service, desired)[1]:  # the canaries are additional tasks
            tasks = [task for task in tasks if not belongs_to(task, service)]
        criteria = slot_criteria(RolloutInputs(stable, tasks, observed.down.__contains__, observed.now_ms))
        slots = classify_slots(tasks, stable, replace(criteria, is_relevant=lambda _task: True))
        counts = count_tasks(stable, tasks, observed.down)
        status = ServiceStatus(name=name_of(service), desired=desired, running=counts.running, stopping=counts.stopping)
        status.endpoint.CopyFrom(stable_endpoint(service))
        self._crashes.report(status, stable, tasks)
        is_scaled = sum(should_run(slot.task) for slot in slots) <= desired <= len(slots)
        self._judge_slots(status, service, slots if is_scaled else [None], tasks, observed)
        if stopping := [task for task in tasks if is_stopping(task) and task.node_id not in observed.down]:
            set_state(status, WORKING, waiting_to_stop(stopping))
        return status


class RebalanceGoal(Goal):
    """The goal of a rebalance: the planned task moves must finish, and their services must converge.

    An abandoned move counts as a failure.
    """

    def __init__(self, names: Collection[str], since_ms: int, task_ids: Collection[str]) -> None:
        super().__init__(names, since_ms)
        self._task_ids = frozenset(task_ids)

    @override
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


def _without_irrelevant_rollback(service: Service, since_ms: int) -> Service:
    """Hides a rollback that had completed before a change began, and that of a job, whose run says whether it works."""
    is_old = 0 < service.rollout.update.completed_at_unix_ms < since_ms
    if not was_rolled_back(service) or not (is_old or is_job(service)):
        return service
    service = copy.deepcopy(service)
    if is_job(service):
        forget_update(service)
    else:
        service.rollout.update.kind = RolloutUpdate.KIND_UPDATE
    return service

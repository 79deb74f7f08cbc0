"""Defines the goals of a wait: services that must converge or disappear, or nodes that must be drained. It does no I/O.

The rules in the `evaluation` module check whether a service runs its latest spec. A drain or a scaling needs less than
that: a paused update, for example, is irrelevant to it. Each goal therefore applies those rules to a *view*, which is a
copy of the service and its tasks without the aspects that the goal does not wait for.
"""

from __future__ import annotations

import copy
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from orch._convergence.evaluation import evaluate_removal, short_name, waiting_to_stop
from orch._convergence.progress import ServiceConvergence, ServiceProgress, without_tasks
from orch._convergence.rollout_status import RolloutStatusReader
from orch._convergence.watch import StackState
from orch_model.services.canary import canary_count, has_canary
from orch_model.services.modes import desired_tasks, is_global, is_job, is_standalone, monitor_ms, slot_of
from orch_model.services.rebalance_moves import ARRIVING, QUEUED, describe, is_moving
from orch_model.services.releases import is_in_release
from orch_model.services.revisions import belongs_to, has_fallback, is_waiting, without_new_revision
from orch_model.services.rollout_warnings import rollout_warnings
from orch_model.services.rollouts import update_state
from orch_model.services.task_counts import is_on_node
from orch_model.services.vacancies import is_current
from orch_proto import defaults
from orch_proto.control_pb2 import PlannedMove
from orch_proto.objects_pb2 import ROLLOUT_PHASE_MONITORING, ROLLOUT_PHASE_SUCCEEDED, RolloutUpdate, Service, Task
from orch_proto.types_pb2 import (
    TASK_STATE_REMOVE,
    TASK_STATE_RUNNING,
    TASK_STATE_SHUTDOWN,
    UPDATE_STATE_PAUSED,
    UPDATE_STATE_ROLLBACK_COMPLETED,
)


class Goal:
    """The condition that a wait checks: some services must converge, and removed services must disappear.

    Subclasses define the conditions for scaling, draining and rebalancing.

    Args:
        names: the full names of the services that must converge.
        since_unix_ms: when the awaited change began. Earlier rollbacks and crashes are ignored.
        removed: the IDs of the services, or of the stack, that must disappear.
    """

    def __init__(self, names: Collection[str], since_unix_ms: int, removed: Collection[str] = ()) -> None:
        self.since_unix_ms = since_unix_ms
        self._names = frozenset(names)
        self._removed = frozenset(removed)
        self._status_reader = RolloutStatusReader(since_unix_ms)

    def evaluate(self, state: StackState, now_ms: int) -> list[ServiceProgress]:
        """Returns the progress of each service, ordered by name. A removed service is listed until it is gone."""
        stored = [each for each in state.services.values() if _name(each) in self._names]
        found = self._evaluate_views(stored, state, now_ms)
        found += [
            without_tasks(name, ServiceConvergence.FAILED, "it has been removed")
            for name in self._names.difference(each.name for each in found)
        ]
        removed = [each for each in state.services.values() if self._removed & {each.id, each.stack_id}]
        if removed and not _is_about_to_succeed(state, found):
            # A service pending removal stays until the release has succeeded, so waiting for it would only time out.
            removed = [each for each in removed if each.pending_delete or not each.is_pending_removal]
        found += [evaluate_removal(service, state.tasks_of(service.id), state.down) for service in removed]
        return sorted(found, key=lambda each: each.name)

    def _evaluate_views(self, stored: Sequence[Service], state: StackState, now_ms: int) -> list[ServiceProgress]:
        services = []
        tasks = {}
        for service in stored:
            view, tasks[service.id] = self._view(service, state.tasks_of(service.id))
            services.append(view)
        return self._status_reader.evaluate(services, tasks, state.down, now_ms=now_ms)

    def concerns(self, task: Task) -> bool:
        """Returns whether a task belongs to one of the services that this goal waits for."""
        return task.service_name in self._names or task.service_id in self._removed or task.stack_id in self._removed

    def must_stop(self, task: Task) -> bool:
        """Returns whether stopping the task is the purpose of the change, rather than a step in replacing the task."""
        return task.desired_state == TASK_STATE_REMOVE

    def warnings(self, state: StackState) -> list[str]:
        """Returns the warnings about the awaited change, ordered by the name of their service."""
        awaited = sorted((each for each in state.services.values() if _name(each) in self._names), key=_name)
        return [
            text for each in awaited for text in rollout_warnings(each, state.tasks_of(each.id), self.since_unix_ms)
        ]

    def _view(self, stored: Service, tasks: Sequence[Task]) -> tuple[Service, Sequence[Task]]:
        """Returns the service and tasks to evaluate, without the aspects that this goal does not wait for.

        The base class hides only a rollback that had completed before the change began.
        """
        return self._without_old_rollback(stored), tasks

    def _without_old_rollback(self, service: Service) -> Service:
        status = service.rollout.update
        if (
            update_state(service) == UPDATE_STATE_ROLLBACK_COMPLETED
            and 0 < status.completed_at_unix_ms < self.since_unix_ms
        ):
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
        kept = {slot_of(task) for task in tasks if _is_live(task) and not belongs_to(task, stored)}
        tasks = [task for task in tasks if not (belongs_to(task, stored) and slot_of(task) in kept)]
        return service, [_as_current(task, service) if _is_live(task) else task for task in tasks]


class DrainGoal(Goal):
    """The goal of a drain: the nodes' tasks must have stopped, and their replacements must be running.

    Args:
        node_ids: the IDs of the drained nodes.
        services: the IDs of the services that must leave those nodes, from `moving_services`.
        since_unix_ms: when the drain began. Earlier crashes are ignored.
    """

    def __init__(self, node_ids: Collection[str], services: Collection[str], since_unix_ms: int) -> None:
        super().__init__((), since_unix_ms)
        self._node_ids = frozenset(node_ids)
        self._services = frozenset(services)

    def evaluate(self, state: StackState, now_ms: int) -> list[ServiceProgress]:
        """Returns the progress of each service that must leave the drained nodes, ordered by name."""
        stored = [service for service in state.services.values() if service.id in self._services]
        progress = self._evaluate_views(stored, state, now_ms)
        found = {each.name: replace(each, unfinished=False) for each in progress}
        for service in stored:
            name = _name(service)
            left = [task for task in state.tasks_of(service.id) if task.node_id in self._node_ids and is_on_node(task)]
            left = [task for task in left if task.node_id not in state.down]
            if left and not service.reconcile_error:
                # In a graceful replacement, the old task waits for the new task, so keep the reason why the new task is
                # not running yet.
                reason = found[name].reason if all(task.graceful_replacement_since_unix_ms for task in left) else ""
                reason = reason or waiting_to_stop(left)
                found[name] = replace(found[name], status=ServiceConvergence.WORKING, reason=reason)
            elif not found[name].desired and found[name].status is ServiceConvergence.CONVERGED:
                found[name] = replace(found[name], reason="stopped")
        return list(found.values())

    def concerns(self, task: Task) -> bool:
        """Returns whether a task is on a drained node."""
        return task.node_id in self._node_ids

    def must_stop(self, task: Task) -> bool:
        """Returns whether a task is on a drained node, where stopping it is the purpose of the change."""
        return self.concerns(task)

    def _view(self, stored: Service, tasks: Sequence[Task]) -> tuple[Service, Sequence[Task]]:
        """Returns a copy of a service and its tasks that hides what a drain does not wait for.

        A drain does not wait for updates, for dependencies or for a job to complete.
        """
        service = Service(
            id=stored.id, spec=stored.spec, spec_version=stored.spec_version, reconcile_error=stored.reconcile_error
        )
        service.rollout.phase = ROLLOUT_PHASE_SUCCEEDED  # Ignore the result of the service's last rollout.
        service.idle_since_unix_ms = stored.idle_since_unix_ms
        service.stopped_since_unix_ms = stored.stopped_since_unix_ms
        service.spec.ClearField("depends_on")
        service.spec.ClearField("schedule")
        service.spec.update.monitor_ms = min(monitor_ms(stored.spec.update), defaults.UPDATE_MONITOR_MS)
        replicas = desired_tasks(stored) or 0
        _, are_additional = canary_count(stored, replicas)
        # A sidecar's canary settings are those of its main service, so infer the answer from the tasks.
        if stored.rollout.rolls_with_pod:
            are_additional = len({(task.slot, task.spec_version) for task in tasks if _is_live(task)}) >= 2 * replicas
        if has_canary(stored) and not is_global(stored) and are_additional:
            # Additional canaries share the slots of the stable tasks. Here they count as further replicas.
            service.spec.mode.replicated.replicas *= 2
            tasks = [_in_slot(task, task.slot + replicas) if is_current(task, stored) else task for task in tasks]
        if is_global(stored):
            tasks = [task for task in tasks if task.node_id in self._node_ids]
        if not _refills_slots(stored):
            tasks = [task for task in tasks if task.status.state <= TASK_STATE_RUNNING or _is_live(task)]
            service.spec.mode.replicated.replicas = len({slot_of(task) for task in tasks if _is_live(task)})
        return service, [_as_current(task, service) if _is_live(task) else task for task in tasks]


class RebalanceGoal(Goal):
    """The goal of a rebalance: the planned task moves must finish, and their services must converge.

    An abandoned move counts as a failure.
    """

    def __init__(self, moves: Sequence[PlannedMove], since_unix_ms: int) -> None:
        super().__init__({move.service_name for move in moves}, since_unix_ms)
        self._task_ids = {move.task_id for move in moves}

    def evaluate(self, state: StackState, now_ms: int) -> list[ServiceProgress]:
        """Returns the progress of each service that has tasks to move, ordered by name."""
        found = {each.name: each for each in super().evaluate(state, now_ms)}
        for service in state.services.values():
            if _name(service) not in found or service.reconcile_error:
                continue
            name = _name(service)
            tasks = sorted(state.tasks_of(service.id), key=_created)
            planned = [task for task in tasks if task.id in self._task_ids and _is_live(task)]
            if left := sorted(filter(is_moving, planned), key=lambda task: (task.move.state == QUEUED, task.slot)):
                reason = f"moving {short_name(left[0])} to {left[0].move.node_name} ({len(left)} left)"
                found[name] = replace(found[name], status=ServiceConvergence.WORKING, reason=reason, failing_task="")
            elif planned:  # These tasks are not moving and have not been told to stop, so their moves were abandoned.
                slots = {task.slot for task in planned}
                reason = "; ".join(f"{short_name(task)} keeps running: {describe(task.move)}" for task in planned[:3])
                new = [task for task in tasks if task.slot in slots and task.move.state == ARRIVING]
                failing = next((task.id for task in reversed(new) if task.status.error), "")
                found[name] = replace(
                    found[name], status=ServiceConvergence.FAILED, reason=reason, failing_task=failing
                )
        return list(found.values())


def moving_services(on_nodes: Collection[Task], tasks: Mapping[str, Sequence[Task]]) -> set[str]:
    """Returns the IDs of the services that a drain must still wait for.

    Such a service has a task on a drained node, or had a task there whose replacement has not run yet.

    Args:
        on_nodes: all tasks of the drained nodes, including finished tasks.
        tasks: all tasks of the services of `on_nodes`, by service ID.
    """

    def is_replaced(old: Task) -> bool:
        later = [task for task in tasks.get(old.service_id, ()) if _created(task) > _created(old)]
        # The replacement may be in another slot: a task that is never restarted leaves its slot empty, and the lowest
        # empty slot is filled first.
        successors = [task for task in later if task.slot == old.slot] or later
        if not successors:
            return old.HasField("job_iteration")
        return any(task.running_since_unix_ms for task in successors)

    def is_leaving(task: Task) -> bool:
        if is_on_node(task):
            return True
        # The task of a global service has no slot, and gets no replacement on another node.
        return bool(task.slot) and task.status.state == TASK_STATE_SHUTDOWN and not is_replaced(task)

    return {task.service_id for task in on_nodes if not is_standalone(task) and is_leaving(task)}


def _is_about_to_succeed(state: StackState, awaited: Sequence[ServiceProgress]) -> bool:
    """Returns whether a stack's release is about to succeed, after which the leader removes its pruned services.

    This requires that all `awaited` services have converged, and that no rollout of the release is unfinished or has
    failed.
    """
    phases = {service.rollout.phase for service in state.services.values() if is_in_release(service)}
    has_converged = all(each.status is ServiceConvergence.CONVERGED for each in awaited)
    return has_converged and phases <= {ROLLOUT_PHASE_SUCCEEDED, ROLLOUT_PHASE_MONITORING}


def _refills_slots(service: Service) -> bool:
    """Returns whether the orchestrator keeps a fixed number of the service's tasks running."""
    return not (is_global(service) or is_job(service) or is_waiting(service) or service.pending_delete)


def _is_live(task: Task) -> bool:
    return task.desired_state <= TASK_STATE_RUNNING


def _as_current(task: Task, service: Service) -> Task:
    if belongs_to(task, service):
        return task
    task = copy.deepcopy(task)
    task.spec.placement.CopyFrom(service.spec.task.placement)
    task.spec_version = service.spec_version
    return task


def _in_slot(task: Task, slot: int) -> Task:
    task = copy.deepcopy(task)
    task.slot = slot
    return task


def _created(task: Task) -> int:
    return task.meta.created_at_unix_ms


def _name(service: Service) -> str:
    return service.spec.annotations.name

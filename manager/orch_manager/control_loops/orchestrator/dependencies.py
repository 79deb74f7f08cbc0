"""Decides whether a service's dependencies are ready.

The conditions of ``depends_on`` (Compose Specification) are checked at deploy time, before the first tasks of each
version are created. A dependency that fails later blocks nothing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable

from orch_manager.state import task_states
from orch_model.job_runs import is_between_runs
from orch_model.services.canary import PROMOTION_WAIT, has_canary, promotion_wait
from orch_model.services.modes import Slot, desired_tasks, is_global, is_scheduled
from orch_model.services.releases import PAUSED, ROLLBACK_STATES
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import Dependency, DependencyCondition, UpdateState

_CONDITION_TEXT = {
    DependencyCondition.DEPENDENCY_CONDITION_HEALTHY: "to be healthy",
    DependencyCondition.DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY: "to complete",
}


class Readiness:
    """The slots of a dependency that have met each condition, that meet it now, and that have a failed task."""

    def __init__(self, slots: Iterable[Slot] = ()) -> None:
        #: The slots to record again before the next check.
        self.changed = set(slots)
        self.ready: defaultdict[int, set[Slot]] = defaultdict(set)
        self.available: defaultdict[int, set[Slot]] = defaultdict(set)
        self.failed: set[Slot] = set()

    def record(self, service: Service, slot: Slot, tasks: Iterable[Task]) -> None:
        """Replaces what is known about a slot."""
        for group in (self.changed, self.failed, *self.ready.values(), *self.available.values()):
            group.discard(slot)
        for task in (task for task in _current_run(service, tasks) if _is_current(task, service)):
            if task_states.has_failed(task):
                self.failed.add(slot)
            for condition in DependencyCondition.values():
                if _has_met_condition(task, condition):
                    self.ready[condition].add(slot)
                if _meets_condition(task, condition):
                    self.available[condition].add(slot)


#: Looks up a service and the state of its slots by name. Returns None if it does not exist.
ServiceLookup = Callable[[str], tuple[Service, Readiness] | None]


def waiting_reason(service: Service, find: ServiceLookup) -> str:
    """Returns a message such as "waits for shop_db to be healthy (1 of 3)", or an empty string if all is ready."""
    for dependency in service.spec.depends_on:
        found = find(dependency.service)
        if found is None or is_scheduled(found[0]):
            continue  # a removed dependency no longer blocks, and a scheduled one may not run for a year
        (other, slots), condition = found, dependency.condition
        if other.update_status.state in (*PAUSED, *ROLLBACK_STATES) and _updated_since_deploy(other, service):
            if not dependency.required:
                continue
            fate = "is paused" if other.update_status.state == UpdateState.UPDATE_STATE_PAUSED else "was rolled back"
            return f"waits for {dependency.service}, whose update {fate}"
        if has_canary(other):
            if not dependency.required:
                continue
            return promotion_wait(dependency.service)
        if dependency.required and other.waits_for.startswith(PROMOTION_WAIT):
            return other.waits_for
        desired, ready = desired_tasks(other), slots.ready[condition]
        is_available = not desired or slots.available[condition]
        if desired is not None and len(ready) >= desired and is_available and not other.waits_for:
            continue
        if not dependency.required and slots.failed:
            continue
        progress = f" ({len(ready)} of {desired})" if desired is not None and desired > 1 else ""
        return f"waits for {dependency.service} {_CONDITION_TEXT.get(dependency.condition, 'to start')}{progress}"
    return ""


def _updated_since_deploy(other: Service, service: Service) -> bool:
    """Returns whether the dependency's update started with or after the deploy of the waiting service."""
    return 0 < service.waits_since_unix_ms <= other.update_status.started_at_unix_ms


def _current_run(service: Service, tasks: Iterable[Task]) -> list[Task]:
    """Filters out a slot's tasks that finished before another version ran. A restored version must run again."""
    current = list(tasks)
    other_ms = max((task.meta.created_at_unix_ms for task in current if not _is_current(task, service)), default=0)
    return [task for task in current if not task_states.is_terminal(task) or task.meta.created_at_unix_ms >= other_ms]


def _is_current(task: Task, service: Service) -> bool:
    """Returns whether a task has the current version, or was left in place by a paused or completed update."""
    if task.spec_version == service.spec_version:
        return True
    state = service.update_status.state
    # A paused update leaves old tasks, and a global update skips nodes that accept no new tasks.
    is_left = state in PAUSED or (is_global(service) and state == UpdateState.UPDATE_STATE_COMPLETED)
    return is_left and task_states.should_run(task)


def _has_met_condition(task: Task, condition: DependencyCondition.ValueType) -> bool:
    """Returns whether a task has ever met the condition, so that a later crash loop does not block dependents."""
    if task_states.is_completed_job(task):
        return True
    if condition == DependencyCondition.DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY:
        return task.status.state == task_states.COMPLETE
    # A task with a health check is RUNNING when it is healthy, and STARTING before that.
    was_started = condition == DependencyCondition.DEPENDENCY_CONDITION_STARTED and bool(
        task.status.container.started_at_unix_ms
    )
    return was_started or task.status.state == task_states.RUNNING or bool(task.running_since_unix_ms)


def _meets_condition(task: Task, condition: DependencyCondition.ValueType) -> bool:
    """Returns whether a task meets the condition now or has completed."""
    is_up = task_states.should_run(task) and task_states.STARTING <= task.status.state <= task_states.RUNNING
    return _has_met_condition(task, condition) and (is_up or task.status.state == task_states.COMPLETE)


def start_waiting(service: Service, now_ms: int) -> None:
    """Holds back the service's new tasks until the orchestrator has checked its dependencies."""
    service.waits_since_unix_ms = now_ms
    must_wait = service.spec.depends_on and not is_between_runs(service)
    service.waits_for = "waits for its dependencies" if must_wait else ""


def restarts_with(dependencies: Iterable[Dependency], replaced: Iterable[str]) -> bool:
    """Returns whether a dependency with ``restart: true`` gets new tasks."""
    names = set(replaced)
    return any(dependency.restart and dependency.service in names for dependency in dependencies)

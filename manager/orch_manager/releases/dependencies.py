"""Decides whether a service's dependencies are ready.

The conditions of ``depends_on`` (Compose Specification) are checked at deploy time, before the first tasks of each
revision are created. A dependency that fails later blocks nothing.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

from orch_manager.state import task_states
from orch_manager.store.schema import copy_of
from orch_model.job_runs import is_between_runs
from orch_model.services import effects
from orch_model.services.canary import has_canary
from orch_model.services.modes import Slot, desired_tasks, is_global, is_job, is_scheduled, is_stopped
from orch_model.services.pods import is_pod_release
from orch_model.services.readiness import awaits_ports
from orch_model.services.revisions import belongs_to, has_fallback, is_stable, is_waiting
from orch_model.services.rollouts import has_paused_update, is_rolling_forward, set_wait, update_state, was_rolled_back
from orch_proto.objects_pb2 import (
    ROLLOUT_PHASE_SUCCEEDED,
    WAIT_REASON_CONDITION,
    WAIT_REASON_PROMOTION,
    WAIT_REASON_STOPPED_ROLLOUT,
    WAIT_REASON_STOPPED_SERVICE,
    Service,
    Task,
    Wait,
)
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import Dependency, DependencyCondition, UpdateState

UNCHECKED = "waits for its dependencies"
_CONDITION_TEXT = {
    DependencyCondition.DEPENDENCY_CONDITION_HEALTHY: "to be healthy",
    DependencyCondition.DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY: "to complete",
}


class Readiness:
    """Tracks which slots of a dependency meet each `depends_on` condition, and which have a failed task."""

    def __init__(self, slots: Iterable[Slot] = ()) -> None:
        #: The slots to record again before the next check.
        self.changed = set(slots)
        #: By condition, the slots that have met it at some time.
        self.ready: defaultdict[int, set[Slot]] = defaultdict(set)
        #: By condition, the slots that meet it now.
        self.available: defaultdict[int, set[Slot]] = defaultdict(set)
        #: Like `available`, but for the stable revision of a dependency that has a new revision.
        self.stable: defaultdict[int, set[Slot]] = defaultdict(set)
        self.failed: set[Slot] = set()

    def record(self, service: Service, slot: Slot, tasks: Sequence[Task]) -> None:
        """Updates the sets for one slot, from all the tasks of that slot."""
        for group in (self.changed, self.failed, *self.ready.values(), *self.available.values(), *self.stable.values()):
            group.discard(slot)
        if has_fallback(service):
            for condition in DependencyCondition.values():
                if any(belongs_to(task, service.previous) and _meets_condition(task, condition) for task in tasks):
                    self.stable[condition].add(slot)
        for task in _current_run(service, tasks):
            if not _is_current(task, service):
                continue
            if task_states.has_failed(task):
                self.failed.add(slot)
            for condition in DependencyCondition.values():
                if _has_met_condition(task, condition):
                    self.ready[condition].add(slot)
                if _meets_condition(task, condition):
                    self.available[condition].add(slot)


#: Looks up a service and the state of its slots by name. Returns None if it does not exist.
type ServiceLookup = Callable[[str], tuple[Service, Readiness] | None]


def obstacle(service: Service, find: ServiceLookup) -> Wait | None:
    """Returns the first dependency that a waiting service still needs, as a `Wait`, or None if all are ready."""
    for dependency in service.spec.depends_on:
        found = find(dependency.service)
        if found is None or is_scheduled(found[0]):
            continue  # a removed dependency no longer blocks, and a scheduled one may not run for a year
        other, slots = found
        if is_stopped(other):
            if not dependency.required or _has_done_its_work(other):
                continue
            message = f"waits for {dependency.service}, which is stopped"
            return Wait(reason=WAIT_REASON_STOPPED_SERVICE, service=dependency.service, message=message)
        if service.rollout.wait.accepts_stable and _suffices_for_a_run(dependency, other, slots):
            continue
        if service.rollout.wait.accepts_stable and _is_unproven_addition(other, service):
            continue
        rollout_wait = _wait_for_stalled_rollout(other, service)
        if rollout_wait and dependency.required:
            return rollout_wait
        if dependency.required and other.rollout.wait.reason in (WAIT_REASON_PROMOTION, WAIT_REASON_STOPPED_SERVICE):
            return other.rollout.wait
        unmet = unmet_condition(dependency, other, slots)
        # An optional dependency is waited for only while it may still come up on its own.
        may_come_up = not rollout_wait and not slots.failed
        if unmet and (dependency.required or may_come_up):
            return unmet
    return None


def _has_done_its_work(service: Service) -> bool:
    """Returns whether a service is a job or one-shot task that has completed, or that a rollback has skipped."""
    runs_once = is_job(service) or service.has_completed
    return service.rollout.is_skipped or (runs_once and service.rollout.phase == ROLLOUT_PHASE_SUCCEEDED)


def is_abandoned(service: Service) -> bool:
    """Returns whether a service that is pending removal has a new revision that must never start.

    That revision keeps waiting, because the migration that it depends on may have been removed from the stack too.
    """
    return service.is_pending_removal and not is_stable(service) and not service.rollout.wait.accepts_stable


def is_stranded(service: Service, rolled_back: Service) -> bool:
    """Returns whether `service` waits for the update of `rolled_back`, so that its new revision can never start."""
    name = rolled_back.spec.annotations.name
    needs_it = any(each.required and each.service == name for each in service.spec.depends_on)
    if not needs_it or is_scheduled(rolled_back):
        return False
    return is_waiting(service) and _wait_for_stalled_rollout(rolled_back, service) is not None


def _suffices_for_a_run(dependency: Dependency, other: Service, slots: Readiness) -> bool:
    """Returns whether a dependency is ready enough for a job's run. One replica of either revision is enough."""
    must_complete = dependency.condition == DependencyCondition.DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY
    is_server = not must_complete and not is_job(other)
    if is_server and other.HasField("stable_revision") and slots.available[dependency.condition]:
        return True
    if not has_fallback(other):
        return False
    # A completed task may have been dropped from the task history, so it is enough that its revision has succeeded.
    return not is_server or desired_tasks(other) == 0 or bool(slots.stable[dependency.condition])


def _is_unproven_addition(other: Service, job: Service) -> bool:
    """Returns whether `other` is a new dependency that has never worked, and the job has run without it before.

    This usually means that a dependency was renamed. The job's runs must not stop while the new service fails.
    """
    if other.HasField("stable_revision") or not effects.is_same_task_spec(job.previous.spec, job.spec):
        return False
    return all(each.service != other.spec.annotations.name for each in job.previous.spec.depends_on)


def _wait_for_stalled_rollout(other: Service, service: Service) -> Wait | None:
    """Returns a `Wait` if the update of `other` is paused, was rolled back or awaits promotion, and otherwise None."""
    name = other.spec.annotations.name
    if service.rollout.wait.accepts_stable:
        return None
    if (has_paused_update(other) or was_rolled_back(other)) and _updated_since_deploy(other, service):
        fate = "was rolled back" if was_rolled_back(other) else "is paused"
        return Wait(reason=WAIT_REASON_STOPPED_ROLLOUT, service=name, message=f"waits for {name}, whose update {fate}")
    if has_canary(other):
        return Wait(
            reason=WAIT_REASON_PROMOTION, service=name, message=f"waits for the canary of {name} to be promoted"
        )
    return None


def unmet_condition(dependency: Dependency, other: Service, slots: Readiness) -> Wait | None:
    """Returns a `Wait` if the service `other` does not meet the condition of `dependency`, and otherwise None."""
    condition = dependency.condition
    desired = desired_tasks(other)
    ready = len(slots.ready[condition])
    is_available = not desired or slots.available[condition]
    has_all_slots = desired is not None and ready >= desired
    is_met = has_all_slots and is_available and not is_waiting(other)
    if is_met:
        return None
    message = f"waits for {dependency.service} {_CONDITION_TEXT.get(condition, 'to start')}"
    if desired is not None and desired > 1:
        message += f" ({ready} of {desired})"
    return Wait(reason=WAIT_REASON_CONDITION, service=dependency.service, message=message)


def _updated_since_deploy(other: Service, service: Service) -> bool:
    """Returns whether the dependency's update started with or after the deploy of the waiting service."""
    return 0 < service.rollout.wait.since_unix_ms <= other.rollout.update.started_at_unix_ms


def _current_run(service: Service, tasks: Iterable[Task]) -> list[Task]:
    """Returns a slot's tasks, except those that finished before another revision ran in the slot.

    A revision that a rollback has restored must meet the condition again.
    """
    current = list(tasks)
    other_ms = max((task.meta.created_at_unix_ms for task in current if not _is_current(task, service)), default=0)
    return [task for task in current if not task_states.is_terminal(task) or task.meta.created_at_unix_ms >= other_ms]


def _is_current(task: Task, service: Service) -> bool:
    """Returns whether a task has the latest revision, or was left in place by a paused or completed update."""
    if task.spec_version == service.spec_version:
        return True
    # A paused update leaves old tasks, and a global update skips nodes that accept no new tasks.
    is_left = has_paused_update(service) or (
        is_global(service) and update_state(service) == UpdateState.UPDATE_STATE_COMPLETED
    )
    return is_left and task_states.should_run(task)


def _has_met_condition(task: Task, condition: DependencyCondition.ValueType) -> bool:
    """Returns whether a task has ever met the condition, so that a later crash loop does not block dependents."""
    if task_states.is_completed_job(task):
        return True
    if condition == DependencyCondition.DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY:
        return task.status.state == task_states.COMPLETE
    # A task with a health check is RUNNING when it is healthy, and STARTING before that.
    if condition == DependencyCondition.DEPENDENCY_CONDITION_STARTED and task.status.container.started_at_unix_ms:
        return not awaits_ports(task)
    return task.status.state == task_states.RUNNING or bool(task.running_since_unix_ms)


def _meets_condition(task: Task, condition: DependencyCondition.ValueType) -> bool:
    """Returns whether a task meets the condition now or has completed."""
    is_up = task_states.has_live_process(task)
    return _has_met_condition(task, condition) and (is_up or task.status.state == task_states.COMPLETE)


def start_waiting(service: Service, now_ms: int, *, accepts_stable: bool = False) -> None:
    """Makes a service's latest revision, or a job's run, wait until the orchestrator has checked its dependencies.

    This modifies `service`. A service without dependencies does not wait.
    """
    set_wait(service, None)
    if is_scheduled(service) and not has_fallback(service):
        if is_between_runs(service):
            return
        accepts_stable = True
    waits_with_pod = is_pod_release(service) and not is_stable(service)  # another member may have dependencies
    if service.spec.depends_on or waits_with_pod:
        set_wait(service, Wait(message=UNCHECKED, since_unix_ms=now_ms, accepts_stable=accepts_stable))


def keep_stalled_wait(edited: Service, service: Service) -> None:
    """Keeps a new revision waiting for a paused or rolled-back dependency after a change such as a restart or a label.

    Such a change restarts the wait in `edited`, which would then ignore what has already happened to the dependency.
    If the dependency is a migration, a further revision keeps waiting too, because it still lacks the new schema.
    """
    wait = service.rollout.wait
    if wait.reason != WAIT_REASON_STOPPED_ROLLOUT or is_stable(service) or not is_waiting(edited):
        return
    if edited.revision == service.revision or wait.service in awaited_to_complete(edited.spec):
        edited.rollout.wait.since_unix_ms = wait.since_unix_ms


def awaited_to_complete(spec: ServiceSpec) -> set[str]:
    """Returns the names of the services that a spec depends on with ``service_completed_successfully``."""
    completes = DependencyCondition.DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY
    return {dependency.service for dependency in spec.depends_on if dependency.condition == completes}


def with_obstacle(service: Service, found: Wait | None, now_ms: int) -> Service:
    """Returns a copy of a service that waits for `found`. If `found` is None, the wait ends and the rollout starts."""
    edited = copy_of(service)
    if found is None:
        set_wait(edited, None)
        if is_rolling_forward(edited):
            edited.rollout.update.started_at_unix_ms = now_ms  # the wait does not count towards the rollout
            edited.idle_since_unix_ms = 0
    elif (found.message, found.migrations) != (service.rollout.wait.message, service.rollout.wait.migrations):
        set_wait(edited, found)
        edited.rollout.wait.since_unix_ms = service.rollout.wait.since_unix_ms or now_ms
        edited.rollout.wait.accepts_stable = service.rollout.wait.accepts_stable
    return edited


def restarts_with(dependencies: Iterable[Dependency], replaced: Iterable[str]) -> bool:
    """Returns whether a service must restart, because one of its dependencies with ``restart: true`` is `replaced`."""
    names = set(replaced)
    return any(dependency.restart and dependency.service in names for dependency in dependencies)

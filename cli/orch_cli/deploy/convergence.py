"""How far a stack has come: a pure function of its services and tasks.

A service has converged when as many tasks as it wants are RUNNING with its current specification, no older task is
still wanted, and no update is under way (SwarmKit's definition, ``design/task_model.md``).
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from orch_cli.legacy_status import upgraded
from orch_cli.output.tasks import state_word, task_name
from orch_model.job_runs import SlotState, current_run
from orch_model.modes import Slot, desired_tasks, is_global, is_job, slot_of
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import DependencyCondition, Endpoint, HealthState, RestartCondition, TaskState, UpdateState

_NO_ELIGIBLE_NODE = "no node takes tasks and meets its constraints"


class ServiceConvergence(enum.Enum):
    """Where one service stands."""

    CONVERGED = "converged"
    WORKING = "working"
    WAITING = "waiting"  # for a service that it depends on
    HELD_UP = "held up"  # by a service that it depends on, which is not getting any further
    UNPLACED = "unplaced"  # everything that is missing waits for a node
    ROLLING_BACK = "rolling back"
    PAUSED = "paused"
    ROLLED_BACK = "rolled back"
    FAILED = "failed"  # what is missing keeps crashing, or will not be tried again


@dataclass(frozen=True, slots=True)
class ServiceProgress:
    """One service.

    Args:
        name: its full name.
        wanted: how many tasks it shall have.
        running: how many run with the current specification.
        restarts: failed tasks that came before the present ones, in a row.
        verdict: where it stands.
        reason: the worst thing to know, a sentence; empty when all is well.
        failing_task: id of the task behind the reason when it failed; its output is worth a look.
        endpoint: how it is reached.
        completed: how many tasks of a job's current run have completed; None for other services.
        unfinished: whether a new task that may be a one-shot task outlived the monitor period.
    """

    name: str
    wanted: int
    running: int
    restarts: int
    verdict: ServiceConvergence
    reason: str = ""
    failing_task: str = ""
    endpoint: Endpoint = field(default_factory=Endpoint, compare=False)
    completed: int | None = None
    unfinished: bool = False

    @property
    def achieved(self) -> int:
        """How many tasks count towards `wanted`: completed ones for a job, else running ones."""
        return self.running if self.completed is None else self.completed

    @property
    def state(self) -> str:
        """The verdict as a word for the user."""
        if self.unfinished and self.verdict is ServiceConvergence.CONVERGED:
            return "still running"
        return "completed" if self.completed and self.verdict is ServiceConvergence.CONVERGED else self.verdict.value


_BY_UPDATE: Final = {
    UpdateState.UPDATE_STATE_ROLLBACK_COMPLETED: ServiceConvergence.ROLLED_BACK,
    UpdateState.UPDATE_STATE_PAUSED: ServiceConvergence.PAUSED,
    UpdateState.UPDATE_STATE_ROLLBACK_PAUSED: ServiceConvergence.PAUSED,
    UpdateState.UPDATE_STATE_ROLLBACK_STARTED: ServiceConvergence.ROLLING_BACK,
}


_MAY_END: Final = (RestartCondition.RESTART_CONDITION_NONE, RestartCondition.RESTART_CONDITION_ON_FAILURE)
_GOING_NOWHERE: Final = {
    ServiceConvergence.FAILED,
    ServiceConvergence.HELD_UP,
    ServiceConvergence.PAUSED,
    ServiceConvergence.ROLLED_BACK,
    ServiceConvergence.UNPLACED,
}


def is_current(task: Task, service: Service) -> bool:
    """Whether a task was made from the current version of its service's template and ports."""
    return task.spec_version == service.spec_version


def may_be_one_shot(service: Service) -> bool:
    """Whether a service that is not a job looks like one: it may exit for good, and it publishes no port."""
    return not is_job(service) and service.spec.task.restart.condition in _MAY_END and not service.spec.endpoint.ports


def evaluate_service(service: Service, tasks: Iterable[Task]) -> ServiceProgress:
    """How far one service has come; ``tasks`` are all of its tasks, old ones too."""
    if is_job(service):
        return _evaluate_job(service, tasks)
    live: list[Task] = []
    ended: list[Task] = []
    for task in tasks:
        (live if task.desired_state <= TaskState.TASK_STATE_RUNNING else ended).append(task)
    if service.update_status.state in (UpdateState.UPDATE_STATE_COMPLETED, UpdateState.UPDATE_STATE_UNSPECIFIED):
        # A start-first update that tolerates failures leaves the old task where the new one failed.
        failed = {slot_of(task) for task in _left_alone(service, [], ended)[1]}
        live = [task for task in live if is_current(task, service) or slot_of(task) not in failed]
    current = [task for task in live if is_current(task, service)]
    if service.update_status.state in (UpdateState.UPDATE_STATE_UPDATING, UpdateState.UPDATE_STATE_ROLLBACK_STARTED):
        current = [task for task in current if task.spec.placement == service.spec.task.placement]
    if is_global(service) and service.update_status.state == UpdateState.UPDATE_STATE_COMPLETED:
        current = live  # nodes that take no new tasks keep the old one
    running = sum(
        task.status.state == TaskState.TASK_STATE_RUNNING and task.desired_state == TaskState.TASK_STATE_RUNNING
        for task in current
    )
    counted = desired_tasks(service)
    wanted = counted or 0
    done, given_up = _left_alone(service, live, ended)
    reason, failing = _worst(service, live, ended)
    if counted == 0 and is_global(service):
        reason = _NO_ELIGIBLE_NODE
    if given_up and not reason:
        reason, failing = _permanent_failure(given_up)
    return ServiceProgress(
        name=service.spec.annotations.name,
        wanted=wanted,
        running=running,
        restarts=sum(task.restart_count for task in current),
        verdict=ServiceConvergence.WORKING
        if counted is None
        else _verdict(service, live, current, running, wanted, done=len(done), given_up=len(given_up)),
        reason=reason,
        failing_task=failing,
        endpoint=service.endpoint,
    )


def _evaluate_job(service: Service, tasks: Iterable[Task]) -> ServiceProgress:
    """A job has converged when every slot of its current run has completed."""
    run = current_run(service, tasks).values()
    active = [slot.task for slot in run if slot.state is SlotState.ACTIVE]
    failed = [slot.task for slot in run if slot.state is SlotState.FAILED]
    completed = sum(slot.state is SlotState.COMPLETED for slot in run)
    wanted = desired_tasks(service)
    verdict = ServiceConvergence.WORKING
    if service.waits_for:
        verdict = ServiceConvergence.WAITING
    elif active and all(is_unplaced(task) for task in active):
        verdict = ServiceConvergence.UNPLACED
    elif not active and wanted is not None and completed + len(failed) >= wanted:
        verdict = ServiceConvergence.FAILED if failed else ServiceConvergence.CONVERGED
    attempts = [task for slot in run for task in slot.attempts]
    reason, failing = _permanent_failure(failed) if failed else _worst(service, active, attempts)
    return ServiceProgress(
        name=service.spec.annotations.name,
        wanted=wanted or 0,
        running=sum(task.status.state == TaskState.TASK_STATE_RUNNING for task in active),
        restarts=sum(slot.task.restart_count for slot in run),
        verdict=verdict,
        reason=_NO_ELIGIBLE_NODE if wanted == 0 and is_global(service) else reason,
        failing_task=failing,
        endpoint=service.endpoint,
        completed=completed,
    )


def _permanent_failure(tasks: Iterable[Task]) -> tuple[str, str]:
    """Describes the newest of some tasks that will not be restarted; returns the sentence and the task's id."""
    last = max(tasks, key=lambda task: task.status.timestamp_unix_ms)
    why = last.status.error or last.status.message or state_word(last.status.state)
    return f"{short_name(last)} failed: {why}; its restart policy allows no further try", last.id


def _left_alone(service: Service, live: list[Task], ended: list[Task]) -> tuple[list[Task], list[Task]]:
    """Ended tasks that the restart policy does not replace: those that did their work, and those that failed."""
    policy = service.spec.task.restart
    occupied = {slot_of(task) for task in live}
    by_slot: dict[Slot, list[Task]] = {}
    for task in ended:
        slot = slot_of(task)
        if slot not in occupied and is_current(task, service):
            by_slot.setdefault(slot, []).append(task)
    done, given_up = [], []
    for tasks in by_slot.values():
        last = max(tasks, key=lambda task: task.status.timestamp_unix_ms)
        never_again = policy.condition == RestartCondition.RESTART_CONDITION_NONE
        if last.status.state == TaskState.TASK_STATE_COMPLETE:
            if never_again or policy.condition == RestartCondition.RESTART_CONDITION_ON_FAILURE:
                done.append(last)
        elif last.status.state in (TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_REJECTED) and (
            never_again or 0 < policy.max_attempts < len(tasks)
        ):
            given_up.append(last)
    return done, given_up


def _verdict(
    service: Service,
    live: list[Task],
    current: list[Task],
    running: int,
    wanted: int,
    *,
    done: int,
    given_up: int,
) -> ServiceConvergence:
    state = service.update_status.state
    if state in _BY_UPDATE:
        down = [task for task in live if task.status.state != TaskState.TASK_STATE_RUNNING]
        is_broken = given_up or any(task.restart_count or is_unplaced(task) for task in down)
        return (
            ServiceConvergence.FAILED
            if is_broken and _BY_UPDATE[state] is ServiceConvergence.ROLLED_BACK
            else _BY_UPDATE[state]
        )
    if service.waits_for:
        return ServiceConvergence.WAITING
    missing = [task for task in live if task.status.state < TaskState.TASK_STATE_RUNNING]
    is_monitored = state == UpdateState.UPDATE_STATE_UPDATING and not (live and all(map(_is_verified, live)))
    settled = len(live) == len(current) == running and not is_monitored
    if settled and running <= wanted <= running + done:
        return ServiceConvergence.CONVERGED
    if settled and given_up and running <= wanted <= running + done + given_up:
        return ServiceConvergence.FAILED
    if missing and all(is_unplaced(task) for task in missing) and len(live) >= wanted:
        return ServiceConvergence.UNPLACED
    return ServiceConvergence.WORKING


def _is_verified(task: Task) -> bool:
    """Whether a task is healthy and has its limits, so that the rest of an update's monitor period can be skipped."""
    limits = task.status.limits
    has_limits = not task.limits_version or (limits.version == task.limits_version and not limits.error)
    return has_limits and task.status.health.state == HealthState.HEALTH_STATE_HEALTHY


def is_unplaced(task: Task) -> bool:
    """Whether the scheduler found no node for a task, and no stopping task is about to make room."""
    status = task.status
    # Older managers do not set the field.
    unschedulable = upgraded(status).unschedulable
    return status.state == TaskState.TASK_STATE_PENDING and (unschedulable or bool(status.error))


def _worst(service: Service, live: list[Task], ended: list[Task]) -> tuple[str, str]:
    """The most useful sentence about a service, and the id of the failed task behind it."""
    if service.waits_for:
        return service.waits_for, ""
    if service.update_status.state in (
        UpdateState.UPDATE_STATE_PAUSED,
        UpdateState.UPDATE_STATE_ROLLBACK_STARTED,
        UpdateState.UPDATE_STATE_ROLLBACK_PAUSED,
        UpdateState.UPDATE_STATE_ROLLBACK_COMPLETED,
    ):
        failed = _newest_failure(ended, None)
        return service.update_status.message or "the update did not succeed", failed.id if failed else ""
    waiting = [task for task in live if task.status.state != TaskState.TASK_STATE_RUNNING]
    if not waiting:
        return "", ""
    slots = {slot_of(task) for task in waiting}
    # What an earlier version did is no news.
    failed = _newest_failure([task for task in (*live, *ended) if is_current(task, service)], slots)
    if failed is not None:
        why = failed.status.error or failed.status.message or state_word(failed.status.state)
        return f"{short_name(failed)} {state_word(failed.status.state)}: {why}", failed.id
    task = max(waiting, key=_trouble)
    why = task.status.error or task.status.message or state_word(task.status.state)
    if task.status.health.state == HealthState.HEALTH_STATE_UNHEALTHY:
        why = f"unhealthy: {task.status.health.last_output.strip() or 'the health check failed'}"
    elif task.status.state == TaskState.TASK_STATE_STARTING and task.status.health.failing_streak:
        output = task.status.health.last_output.strip()
        why = f"the health check failed {task.status.health.failing_streak} times" + (f": {output}" if output else "")
    return f"{short_name(task)}: {why}", ""


def _trouble(task: Task) -> tuple[bool, bool, int]:
    """Orders waiting tasks: errors first, then unplaced ones, then the one least far."""
    return bool(task.status.error), is_unplaced(task), -task.status.state


def _newest_failure(tasks: Iterable[Task], slots: set[Slot] | None) -> Task | None:
    """The newest failed task of the given slots (None: of any)."""
    failures = [
        task
        for task in tasks
        if task.status.state in (TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_REJECTED)
        and (slots is None or slot_of(task) in slots)
    ]
    return max(failures, key=lambda task: task.status.timestamp_unix_ms, default=None)


def short_name(task: Task) -> str:
    """``web.2``: inside a stack's progress its name would only be noise."""
    name = task_name(task)
    stack = task.service_labels.get("com.docker.stack.namespace", "")
    return name.removeprefix(f"{stack}_") if stack else name


def evaluate_services(services: Iterable[Service], tasks: Mapping[str, Iterable[Task]]) -> dict[str, ServiceProgress]:
    """Returns the progress of each service that is not being removed, by name; ``tasks`` are by service id."""
    wanted = [service for service in services if not service.pending_delete]
    ordered = sorted(wanted, key=lambda service: service.spec.annotations.name)
    return {service.spec.annotations.name: evaluate_service(service, tasks.get(service.id, ())) for service in ordered}


def apply_dependencies(services: Iterable[Service], own: Mapping[str, ServiceProgress]) -> list[ServiceProgress]:
    """Returns the progress in ``own``, corrected for services that must complete and for those that wait in vain."""
    found = dict(own)
    by_name = {service.spec.annotations.name: service for service in services if not service.pending_delete}
    for service in by_name.values():
        for each in service.spec.depends_on:
            other = found.get(each.service)
            ends = each.condition == DependencyCondition.DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY
            # A program that is started again whenever it has ended is never done.
            if other is None or not ends or by_name[each.service].spec.task.restart.condition not in _MAY_END:
                continue
            if other.verdict is ServiceConvergence.CONVERGED and other.running:
                found[each.service] = replace(
                    other, verdict=ServiceConvergence.WORKING, reason="others wait for its end"
                )
    waiting = {name for name, progress in found.items() if progress.verdict is ServiceConvergence.WAITING}
    while held_up := {
        name
        for name in waiting
        if any(
            each.service in found and found[each.service].verdict in _GOING_NOWHERE
            for each in by_name[name].spec.depends_on
        )
    }:
        for name in held_up:
            found[name] = replace(found[name], verdict=ServiceConvergence.HELD_UP)
        waiting -= held_up  # who waits for these is held up as well
    return list(found.values())

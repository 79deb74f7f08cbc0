"""Computes the progress of a deploy by counting each service's tasks. It does no I/O.

A service has converged when the desired number of tasks are RUNNING with the current spec, all other tasks have exited,
and no update is in progress (SwarmKit's ``design/task_model.md``).

Counting tasks shows how far a service has come, but not whether a release has succeeded. The leader evaluates that, and
the `rollout_status` module combines the two results. In this module, a task is *live* until it is told to stop, and
*current* if it was created from the service's latest spec.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from orch._convergence.progress import STALLED, ServiceConvergence, ServiceProgress, without_tasks
from orch_model.enums import enum_word
from orch_model.ingress.routes_and_ports import numbered_ports, port_name, served_ports
from orch_model.job_runs import describe_schedule
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.canary import awaits_promotion, canary_count, has_canary
from orch_model.services.job_completions import SlotState, current_run
from orch_model.services.modes import (
    Slot,
    desired_tasks,
    is_global,
    is_job,
    is_scheduled,
    is_stopped,
    is_suspended,
    slot_of,
)
from orch_model.services.revisions import has_fallback, is_waiting
from orch_model.services.rollout_status import MAY_COMPLETE
from orch_model.services.rollouts import has_paused_update, is_rolling_forward, update_state
from orch_model.services.slot_health import SlotClass, SlotCriteria, classify_task
from orch_model.services.stop_delay import fixed_stop_delay_ms
from orch_model.services.task_counts import count_tasks, is_on_node, is_stopping
from orch_model.services.vacancies import is_current, is_unplaced, not_restarted
from orch_model.templates.placeholders import slot_name
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.types_pb2 import (  # `TaskState.NAME` is too slow for the loops over tasks
    FAILURE_REASON_LOST,
    FAILURE_REASON_NODE_DOWN,
    TASK_STATE_FAILED,
    TASK_STATE_REJECTED,
    TASK_STATE_RUNNING,
    TASK_STATE_STARTING,
    Endpoint,
    HealthState,
    TaskState,
    UpdateState,
)

NONE_DOWN: Final[Mapping[str, Node]] = {}
_NO_ELIGIBLE_NODE = "no active node meets its constraints"


_LOSSES: Final = (FAILURE_REASON_LOST, FAILURE_REASON_NODE_DOWN)
_BY_UPDATE: Final = {
    UpdateState.UPDATE_STATE_ROLLBACK_COMPLETED: ServiceConvergence.ROLLED_BACK,
    UpdateState.UPDATE_STATE_PAUSED: ServiceConvergence.PAUSED,
    UpdateState.UPDATE_STATE_ROLLBACK_PAUSED: ServiceConvergence.PAUSED,
    UpdateState.UPDATE_STATE_ROLLBACK_STARTED: ServiceConvergence.ROLLING_BACK,
}


def evaluate_service(service: Service, tasks: Sequence[Task], down: Mapping[str, Node] = NONE_DOWN) -> ServiceProgress:
    """Returns the progress of one service, without regard to its dependencies.

    `tasks` are all of the service's tasks, including old ones, and `down` has the nodes that are down, by ID.
    """
    if is_stopped(service) and not service.reconcile_error:
        return _evaluate_stop(service, tasks, down)
    if is_scheduled(service) and not service.reconcile_error:  # A wait never includes the runs of a scheduled job.
        is_known = service.job_status.next_due_unix_ms or is_suspended(service)
        status = ServiceConvergence.CONVERGED if is_known else ServiceConvergence.WORKING
        progress = without_tasks(service.spec.annotations.name, status, describe_schedule(service))
        return replace(progress, is_scheduled=True)
    progress = _evaluate_job(service, tasks) if is_job(service) else _evaluate_replicas(service, tasks, down)
    if service.rollout.is_skipped and update_state(service) not in _BY_UPDATE:
        progress = replace(without_tasks(progress.name, ServiceConvergence.CONVERGED), is_skipped=True)
    progress = _with_counts(progress, service, tasks, down)
    if service.reconcile_error:
        return replace(progress, status=ServiceConvergence.FAILED, reason=service.reconcile_error, failing_task="")
    unfinished = [task for task in tasks if is_on_node(task)]
    if away := [task for task in unfinished if task.node_id in down and task.desired_state <= TASK_STATE_RUNNING]:
        progress = _with_unreachable(progress, service, tasks, away, down)
    # A job that has converged should have no tasks left on nodes, so wait for any that remain, even if the orchestrator
    # has not told them to stop yet.
    is_over = is_job(service) and progress.status is ServiceConvergence.CONVERGED
    stopping = [task for task in unfinished if (is_over or is_stopping(task)) and task.node_id not in down]
    if stopping and progress.status in (ServiceConvergence.CONVERGED, *STALLED):
        return replace(progress, status=ServiceConvergence.WORKING, reason=waiting_to_stop(stopping), failing_task="")
    if stopping and progress.status is ServiceConvergence.WORKING and not progress.failing_task:
        return replace(progress, reason=waiting_to_stop(stopping))
    return progress


def _evaluate_stop(service: Service, tasks: Sequence[Task], down: Mapping[str, Node]) -> ServiceProgress:
    progress = without_tasks(service.spec.annotations.name, ServiceConvergence.CONVERGED, "stopped")
    left = [
        task
        for task in tasks
        if task.desired_state <= TASK_STATE_RUNNING or (is_on_node(task) and task.node_id not in down)
    ]
    if left:
        progress = replace(progress, status=ServiceConvergence.WORKING, reason=waiting_to_stop(left))
    running = count_tasks(service, tasks, down).running
    return replace(progress, running=running, stopping=running, is_stopped=True)


def evaluate_removal(service: Service, tasks: Sequence[Task], down: Mapping[str, Node]) -> ServiceProgress:
    """Returns the progress of a service that is being removed, with the tasks that have yet to stop as the reason."""
    left = [task for task in tasks if is_on_node(task) and task.node_id not in down]
    running = count_tasks(service, tasks, down).running
    status = ServiceConvergence.FAILED if service.reconcile_error else ServiceConvergence.WORKING
    reason = service.reconcile_error or (waiting_to_stop(left) if left else "being removed")
    return replace(without_tasks(service.spec.annotations.name, status, reason), running=running, stopping=running)


def waiting_to_stop(tasks: Sequence[Task]) -> str:
    """Returns a progress message such as "waiting for web.1 to stop", which includes the tasks' longest stop delay."""
    delay_ms = max((fixed_stop_delay_ms(task) or 0 for task in tasks), default=0)
    delay = f" after a stop delay of {delay_ms / 1000:g} s" if delay_ms else ""
    return f"waiting for {one_or_count([*map(short_name, tasks)])} to stop{delay}"


def one_or_count(names: Sequence[str]) -> str:
    """Returns the task's name if there is exactly one name, and otherwise a count such as "3 tasks"."""
    return names[0] if len(names) == 1 else f"{len(names)} tasks"


def _with_counts(
    progress: ServiceProgress, service: Service, tasks: Sequence[Task], down: Mapping[str, Node]
) -> ServiceProgress:
    counts = count_tasks(service, tasks, down)
    outdated = counts.running - counts.stopping - counts.up_to_date
    return replace(progress, running=counts.running, outdated=outdated, stopping=counts.stopping)


def _with_unreachable(
    progress: ServiceProgress, service: Service, tasks: Sequence[Task], away: Sequence[Task], down: Mapping[str, Node]
) -> ServiceProgress:
    """Marks a WORKING service as UNREACHABLE if it waits only for tasks on nodes that are down.

    `away` are the service's live tasks on such nodes. They keep their slots and are not replaced, so the wait can end.
    In any other case, `progress` is returned unchanged.
    """
    if progress.status is not ServiceConvergence.WORKING:
        return progress
    # An update replaces an outdated task even if its node is down, except in a global service, whose slot is the node.
    stay = {task.id for task in away if is_global(service) or is_current(task, service)}
    others = [task for task in tasks if task.desired_state <= TASK_STATE_RUNNING and task.id not in stay]
    settled = 0 if is_job(service) else progress.up_to_date  # A running task of a job has yet to complete.
    if len(others) > settled:
        return progress
    node = down[away[0].node_id]
    names = one_or_count([short_name(task) for task in away if task.node_id == node.id])
    reason = f"the state of {names} is not known, because node {node.description.hostname or node.id} is down"
    return replace(progress, status=ServiceConvergence.UNREACHABLE, reason=reason, failing_task="")


@dataclass(frozen=True, slots=True)
class _Replicas:
    """The tasks of a service that is not a job, grouped into the categories that decide whether it has converged."""

    #: The tasks that have not been told to stop.
    live: list[Task]
    #: The tasks that have been told to stop.
    ended: list[Task]
    #: The live tasks that no rollout will replace.
    current: list[Task]
    #: How many of the current tasks run on nodes that are up.
    running: int
    #: The completed tasks that the restart policy will not replace.
    done: list[Task]
    #: The failed tasks that the restart policy will not replace.
    exhausted: list[Task]


def _sort_replicas(service: Service, tasks: Sequence[Task], down: Mapping[str, Node]) -> _Replicas:
    state = update_state(service)
    live = [task for task in tasks if task.desired_state <= TASK_STATE_RUNNING]
    ended = [task for task in tasks if task.desired_state > TASK_STATE_RUNNING]
    if state in (UpdateState.UPDATE_STATE_COMPLETED, UpdateState.UPDATE_STATE_UNSPECIFIED):
        # A start-first update that tolerates failures keeps the old task if its replacement fails.
        _, failed = not_restarted(service, [], ended)
        failed_slots = {slot_of(task) for task in failed}
        live = [task for task in live if is_current(task, service) or slot_of(task) not in failed_slots]
    current = [task for task in live if is_current(task, service)]
    if state in (UpdateState.UPDATE_STATE_UPDATING, UpdateState.UPDATE_STATE_ROLLBACK_STARTED):
        current = [task for task in current if task.spec.placement == service.spec.task.placement]
    if is_global(service) and state == UpdateState.UPDATE_STATE_COMPLETED:
        current = live  # nodes that do not accept new tasks keep running the old task
    running = sum(
        task.status.state == task.desired_state == TASK_STATE_RUNNING and task.node_id not in down for task in current
    )
    done, exhausted = not_restarted(service, live, ended)
    return _Replicas(live, ended, current, running, done, exhausted)


def _evaluate_replicas(service: Service, tasks: Sequence[Task], down: Mapping[str, Node]) -> ServiceProgress:
    replicas = _sort_replicas(service, tasks, down)
    counted = desired_tasks(service)
    desired = counted or 0
    reason, failing = _main_reason(service, replicas.live, replicas.ended)
    if counted == 0 and is_global(service):
        reason = _NO_ELIGIBLE_NODE
    if replicas.exhausted and not reason:
        reason, failing = _permanent_failure(replicas.exhausted)
    if counted is None:
        status = ServiceConvergence.WORKING
    elif update_state(service) == UpdateState.UPDATE_STATE_ROLLBACK_COMPLETED:
        is_broken = replicas.exhausted or any(_is_broken(task, replicas.ended) for task in replicas.live)
        status = ServiceConvergence.FAILED if is_broken else ServiceConvergence.ROLLED_BACK
    elif awaits_promotion(service) and _is_canary_settled(service, replicas, desired):
        # `apply_dependencies` changes this to AWAITS_PROMOTION, but only after the canaries have been monitored.
        status = ServiceConvergence.CONVERGED
    else:
        status = _status(service, replicas, desired)
    serves_latest = replicas.running or not has_fallback(service)
    return ServiceProgress(
        name=service.spec.annotations.name,
        desired=desired,
        running=replicas.running,
        restarts=sum(task.restart_count for task in replicas.current),
        status=status,
        canaries=replicas.running if has_canary(service) and not is_waiting(service) else None,
        reason=reason,
        failing_task=failing,
        endpoint=_served_endpoint(service) if serves_latest else _stable_endpoint(service),
        is_idle=bool(service.idle_since_unix_ms),
    )


def _served_endpoint(service: Service) -> Endpoint:
    return Endpoint(spec=service.endpoint.spec, ports=served_ports(service), virtual_ips=service.endpoint.virtual_ips)


def _stable_endpoint(service: Service) -> Endpoint:
    """Returns a service's endpoint, with each published port pointing to the target port of the stable revision.

    This is what users can reach while no task of the new revision is running.
    """
    endpoint = _served_endpoint(service)
    stable = service.previous.spec.endpoint
    targets = {port_name(port): port.target_port for port in numbered_ports(service, stable.ports)}
    for port in endpoint.ports:
        port.target_port = targets.get(port_name(port), port.target_port)
    return endpoint


def _is_broken(task: Task, ended: list[Task]) -> bool:
    """Returns whether a live task cannot be placed on a node, or replaces a crashed task and has yet to start."""
    if task.status.state == TASK_STATE_RUNNING or not task.restart_count:
        return is_unplaced(task)
    history = [each for each in ended if slot_of(each) == slot_of(task)]
    return is_unplaced(task) or classify_task(task, history, SlotCriteria()).kind is not SlotClass.COMPLETED


def _is_canary_settled(service: Service, replicas: _Replicas, desired: int) -> bool:
    """Returns whether a service's canaries are all running, beside the expected number of stable tasks.

    Stable tasks that are being restarted after a failure are not waited for, because the update may be their fix.
    """
    wanted, are_additional = canary_count(service, desired)
    stable = [task for task in replicas.live if task.spec_version == service.previous.spec_version]
    if any(task.status.state != TASK_STATE_RUNNING and not task.restart_count for task in stable):
        return False
    canaries = replicas.running + len(replicas.done)
    if canaries < len(replicas.live) - len(stable):
        return False
    # The exact number is unknown here: paused nodes count as desired but get no canary, and a sidecar has as many
    # canaries as its main service.
    if is_global(service) or service.rollout.rolls_with_pod:
        return canaries > 0 or desired == 0
    if canaries != wanted:
        return False
    wanted_stable = desired if are_additional else desired - wanted
    policy = service.spec.task.restart
    if policy.condition in MAY_COMPLETE or policy.max_attempts:  # Such a policy may leave a slot empty for good.
        return len(stable) <= wanted_stable
    return len(stable) == wanted_stable


def _evaluate_job(service: Service, tasks: Iterable[Task]) -> ServiceProgress:
    """Returns the progress of a job, which converges when every slot of its current run has completed."""
    run = current_run(service, tasks).values()
    active = [slot.task for slot in run if slot.state is SlotState.ACTIVE]
    failed = [slot.task for slot in run if slot.state is SlotState.FAILED]
    completed = sum(slot.state is SlotState.COMPLETED for slot in run)
    desired = desired_tasks(service)
    status = ServiceConvergence.WORKING
    if is_waiting(service):
        status = ServiceConvergence.WAITING
    elif active and all(is_unplaced(task) for task in active):
        status = ServiceConvergence.UNPLACED
    elif not active and desired is not None and completed + len(failed) >= desired:
        status = ServiceConvergence.FAILED if failed else ServiceConvergence.CONVERGED
    attempts = [task for slot in run for task in slot.attempts]
    reason, failing = _permanent_failure(failed) if failed else _main_reason(service, active, attempts)
    return ServiceProgress(
        name=service.spec.annotations.name,
        desired=desired or 0,
        running=sum(task.status.state == TASK_STATE_RUNNING for task in active),
        restarts=sum(slot.task.restart_count for slot in run),
        status=status,
        reason=_NO_ELIGIBLE_NODE if desired == 0 and is_global(service) else reason,
        failing_task=failing,
        endpoint=_served_endpoint(service),
        completed=completed,
    )


def _permanent_failure(tasks: Iterable[Task]) -> tuple[str, str]:
    """Returns a failure message and the task's ID for the most recent of the tasks that will not be restarted."""
    last = max(tasks, key=lambda task: task.status.timestamp_unix_ms)
    why = _status_text(last)
    return f"{short_name(last)} failed: {why}; its restart policy allows no more attempts", last.id


def _status(service: Service, replicas: _Replicas, desired: int) -> ServiceConvergence:
    state = update_state(service)
    if state in _BY_UPDATE:
        return _BY_UPDATE[state]
    if is_waiting(service):
        return ServiceConvergence.WAITING
    is_updating = state == UpdateState.UPDATE_STATE_UPDATING
    all_run = len(replicas.live) == len(replicas.current) == replicas.running
    is_settled = all_run and not is_updating and not has_canary(service)
    empty_slots = desired - replicas.running
    if is_settled and 0 <= empty_slots <= len(replicas.done):
        return ServiceConvergence.CONVERGED
    is_final = is_settled and 0 <= empty_slots <= len(replicas.done) + len(replicas.exhausted)
    if replicas.exhausted and (is_final or has_canary(service)):
        return ServiceConvergence.FAILED
    return ServiceConvergence.UNPLACED if _lacks_only_nodes(service, replicas, desired) else ServiceConvergence.WORKING


def _lacks_only_nodes(service: Service, replicas: _Replicas, desired: int) -> bool:
    """Returns whether a service lacks only nodes: all its tasks exist, and those not yet running cannot be placed."""
    awaited = replicas.live
    tolerated = 0
    if is_rolling_forward(service) and not has_canary(service):
        # An old task without a node is no obstacle to the rollout that will replace it.
        awaited = replicas.current
        # The rollout also tolerates as many unplaced replicas as the previous revision would have had.
        tolerated = service.rollout.update.unplaced_before
    missing = [task for task in awaited if task.status.state < TASK_STATE_RUNNING]
    return len(missing) > tolerated and all(map(is_unplaced, missing)) and len(replicas.live) >= desired


def _main_reason(service: Service, live: list[Task], ended: list[Task]) -> tuple[str, str]:
    """Returns the most useful explanation of why a service has not converged, and the ID of the failed task.

    Either string is empty if there is no explanation or no failed task.
    """
    if is_waiting(service) and not has_paused_update(service):
        return service.rollout.wait.message, ""
    if update_state(service) in _BY_UPDATE:
        failed = _newest_failure(ended, None)
        reason = service.rollout.update.message or "the update did not succeed"
        is_paused = _BY_UPDATE[update_state(service)] is ServiceConvergence.PAUSED
        # Name only the task that caused it: after a pause that task has the current spec, and after a rollback it has
        # the abandoned spec.
        if failed and failed.status.error and is_current(failed, service) == is_paused:
            reason += f" ({short_name(failed)} failed: {failed.status.error})"
        return reason, failed.id if failed else ""
    waiting = [task for task in live if task.status.state != TASK_STATE_RUNNING]
    if not waiting:
        return "", ""
    slots = {slot_of(task) for task in waiting}
    # Failures of earlier revisions are irrelevant.
    failed = _newest_failure([task for task in (*live, *ended) if is_current(task, service)], slots)
    # A task that was lost with its node does not explain why its replacement cannot be placed.
    is_old_news = failed is not None and failed.status.reason in _LOSSES and any(map(is_unplaced, waiting))
    if failed is not None and not is_old_news:
        why = _status_text(failed)
        return f"{short_name(failed)} {enum_word(TaskState, failed.status.state)}: {why}", failed.id
    task = max(waiting, key=_severity)
    why = _status_text(task)
    if task.status.health.state == HealthState.HEALTH_STATE_UNHEALTHY:
        why = f"unhealthy: {task.status.health.last_output.strip() or 'the health check failed'}"
    elif task.status.state == TASK_STATE_STARTING and task.status.health.failing_streak:
        output = task.status.health.last_output.strip()
        why = f"the health check failed {task.status.health.failing_streak} times" + (f": {output}" if output else "")
    return f"{short_name(task)}: {why}", ""


def _status_text(task: Task) -> str:
    return task.status.error or task.status.message or enum_word(TaskState, task.status.state)


def _severity(task: Task) -> tuple[bool, bool, int]:
    """Returns a sort key for choosing which waiting task to report.

    Tasks with an error rank highest, then tasks that cannot be placed, and then tasks in the earliest state.
    """
    return bool(task.status.error), is_unplaced(task), -task.status.state


def _newest_failure(tasks: Iterable[Task], slots: set[Slot] | None) -> Task | None:
    """Returns the latest failed task in the given slots, or in any slot if ``slots`` is None."""
    failures = [
        task
        for task in tasks
        if task.status.state in (TASK_STATE_FAILED, TASK_STATE_REJECTED) and (slots is None or slot_of(task) in slots)
    ]
    return max(failures, key=lambda task: task.status.timestamp_unix_ms, default=None)


def short_name(task: Task) -> str:
    """Returns a task's name without the stack's prefix, such as ``web.2``."""
    name = slot_name(task)
    stack = task.service_labels.get(NAMESPACE_LABEL, "")
    return name.removeprefix(f"{stack}_") if stack else name


def evaluate_services(
    services: Iterable[Service], tasks: Mapping[str, Sequence[Task]], down: Mapping[str, Node] = NONE_DOWN
) -> dict[str, ServiceProgress]:
    """Returns the progress of each service that is not being removed, by service name.

    `tasks` maps a service's ID to its tasks.
    """
    desired = [service for service in services if not service.pending_delete]
    ordered = sorted(desired, key=lambda service: service.spec.annotations.name)
    return {each.spec.annotations.name: evaluate_service(each, tasks.get(each.id, ()), down) for each in ordered}

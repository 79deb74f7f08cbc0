"""Computes how far a service has come by counting its tasks. It does no I/O.

A service has converged when the desired number of tasks are RUNNING with the current spec, all other tasks have exited,
and no update is in progress (SwarmKit's ``design/task_model.md``).

Counting tasks shows how far a service has come, but not whether a release has succeeded. The leader evaluates that, and
`rollout_progress` combines the two results. In this module, a task is *live* until it is told to stop, and
*current* if it was created from the service's latest spec.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from orch_manager.releases.migrations import is_finishing_migration
from orch_manager.service_status.states import (
    CONVERGED,
    FAILED,
    PAUSED,
    ROLLED_BACK,
    ROLLING_BACK,
    STALLED,
    UNPLACED,
    UNREACHABLE,
    WAITING,
    WORKING,
    set_state,
    up_to_date,
)
from orch_manager.state.queries import name_of
from orch_model.enums import enum_word
from orch_model.ingress.routes_and_ports import numbered_ports, port_name, served_ports
from orch_model.job_runs import describe_schedule
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.canary import awaits_promotion, canary_count, has_canary
from orch_model.services.job_completions import SlotState, current_run
from orch_model.services.modes import desired_tasks, is_global, is_job, is_scheduled, is_stopped, is_suspended, slot_of
from orch_model.services.readiness import is_overdue
from orch_model.services.revisions import belongs_to, has_fallback, is_waiting
from orch_model.services.rollout_status import MAY_COMPLETE
from orch_model.services.rollouts import has_paused_update, has_unfinished_update, is_rolling_forward, update_state
from orch_model.services.slot_health import (
    CRASHED_CLASSES,
    SlotClass,
    SlotCriteria,
    SlotHealth,
    classify_slots,
    exit_advice,
    has_crashed,
)
from orch_model.services.stop_delay import fixed_stop_delay_ms
from orch_model.services.task_counts import count_tasks, is_on_node, is_stopping, should_run
from orch_model.services.vacancies import is_current, is_unplaced
from orch_model.templates.placeholders import slot_name
from orch_proto.control_pb2 import ServiceStatus
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.types_pb2 import (  # `TaskState.NAME` is too slow for the loops over tasks
    FAILURE_REASON_LOST,
    FAILURE_REASON_NODE_DOWN,
    TASK_STATE_COMPLETE,
    TASK_STATE_FAILED,
    TASK_STATE_REJECTED,
    TASK_STATE_RUNNING,
    TASK_STATE_STARTING,
    Endpoint,
    HealthState,
    TaskState,
    UpdateState,
)
from orch_support.text import one_or_count

NONE_DOWN: Final[Mapping[str, Node]] = {}
_NO_ELIGIBLE_NODE = "no active node meets its constraints"
_LOSSES: Final = (FAILURE_REASON_LOST, FAILURE_REASON_NODE_DOWN)
_BY_UPDATE: Final = {
    UpdateState.UPDATE_STATE_ROLLBACK_COMPLETED: ROLLED_BACK,
    UpdateState.UPDATE_STATE_PAUSED: PAUSED,
    UpdateState.UPDATE_STATE_ROLLBACK_PAUSED: PAUSED,
    UpdateState.UPDATE_STATE_ROLLBACK_STARTED: ROLLING_BACK,
}


def evaluate_service(
    service: Service, tasks: Sequence[Task], down: Mapping[str, Node] = NONE_DOWN, since_ms: int = 0
) -> ServiceStatus:
    """Returns the status of one service, without regard to its dependencies.

    Args:
        service: the service.
        tasks: all its tasks, including finished ones.
        down: the nodes that are down, by ID.
        since_ms: when the awaited change began. Failures that were overcome before then are not reported.
    """
    if is_stopped(service) and not service.reconcile_error:
        return _evaluate_stop(service, tasks, down)
    if is_scheduled(service) and not service.reconcile_error:  # A wait never includes the runs of a scheduled job.
        is_known = service.job_status.next_due_unix_ms or is_suspended(service)
        state = CONVERGED if is_known else WORKING
        return ServiceStatus(name=name_of(service), state=state, reason=describe_schedule(service), is_scheduled=True)
    if service.rollout.is_skipped and not service.rollout.wait.migrations and update_state(service) not in _BY_UPDATE:
        status = ServiceStatus(name=name_of(service), state=CONVERGED, is_skipped=True)
    elif is_job(service):
        status = _evaluate_job(service, tasks, since_ms)
    else:
        status = _evaluate_replicas(service, tasks, down, since_ms)
    counts = count_tasks(service, tasks, down)
    status.running = counts.running
    status.stopping = counts.stopping
    status.outdated = counts.running - counts.stopping - counts.up_to_date
    if service.reconcile_error:
        set_state(status, FAILED, service.reconcile_error)
        return status
    unfinished = [task for task in tasks if is_on_node(task)]
    away = [task for task in unfinished if task.node_id in down and should_run(task)]
    if away and status.state == WORKING and _awaits_only(away, status, service, tasks):
        set_state(status, UNREACHABLE, unreachable_reason(away, down))
    # A job that has converged should have no tasks left on nodes, so wait for any that remain, even if the orchestrator
    # has not told them to stop yet.
    is_over = is_job(service) and status.state == CONVERGED
    stopping = [task for task in unfinished if (is_over or is_stopping(task)) and task.node_id not in down]
    has_nothing_else_to_say = status.state == WORKING and not status.failing_task_id
    if stopping and (status.state in (CONVERGED, *STALLED) or has_nothing_else_to_say):
        set_state(status, WORKING, waiting_to_stop(stopping))
    return status


def _evaluate_stop(service: Service, tasks: Sequence[Task], down: Mapping[str, Node]) -> ServiceStatus:
    running = count_tasks(service, tasks, down).running
    status = ServiceStatus(name=name_of(service), running=running, stopping=running, is_stopped=True)
    if left := [task for task in tasks if should_run(task) or (is_on_node(task) and task.node_id not in down)]:
        set_state(status, WORKING, waiting_to_stop(left))
    else:
        set_state(status, CONVERGED, "stopped")
    return status


def evaluate_removal(service: Service, tasks: Sequence[Task], down: Mapping[str, Node]) -> ServiceStatus:
    """Returns the status of a service that is being removed, with the tasks that have yet to stop as the reason."""
    left = [task for task in tasks if is_on_node(task) and task.node_id not in down]
    running = count_tasks(service, tasks, down).running
    if is_finishing_migration(service) and not service.pending_delete:
        return ServiceStatus(name=name_of(service), state=WORKING, reason=service.rollout.wait.message, running=running)
    state = FAILED if service.reconcile_error else WORKING
    reason = service.reconcile_error or (waiting_to_stop(left) if left else "being removed")
    return ServiceStatus(name=name_of(service), state=state, reason=reason, running=running, stopping=running)


def waiting_to_stop(tasks: Sequence[Task]) -> str:
    """Returns a progress message such as "waiting for web.1 to stop", which includes the tasks' longest stop delay."""
    delay_ms = max((fixed_stop_delay_ms(task) or 0 for task in tasks), default=0)
    delay = f" after a stop delay of {delay_ms / 1000:g} s" if delay_ms else ""
    return f"waiting for {one_or_count([*map(short_name, tasks)], 'task')} to stop{delay}"


def unreachable_reason(away: Sequence[Task], down: Mapping[str, Node]) -> str:
    """Returns a message about tasks whose nodes are down. It names the node of the first task."""
    node = down[away[0].node_id]
    names = one_or_count([short_name(task) for task in away if task.node_id == node.id], "task")
    return f"the state of {names} is not known, because node {node.description.hostname or node.id} is down"


def _awaits_only(away: Sequence[Task], status: ServiceStatus, service: Service, tasks: Sequence[Task]) -> bool:
    """Returns whether a service waits only for `away`, which are its live tasks on nodes that are down.

    Such tasks keep their slots and are not replaced, so the wait can end.
    """
    # An update replaces an outdated task even if its node is down, except in a global service, whose slot is the node.
    stay = {task.id for task in away if is_global(service) or is_current(task, service)}
    others = [task for task in tasks if should_run(task) and task.id not in stay]
    settled = 0 if is_job(service) else up_to_date(status)  # A running task of a job has yet to complete.
    return len(others) <= settled


def _evaluate_replicas(
    service: Service, tasks: Sequence[Task], down: Mapping[str, Node], since_ms: int
) -> ServiceStatus:
    # After the update of a global service, the nodes that do not accept new tasks keep running the old task.
    keeps_old = is_global(service) and update_state(service) == UpdateState.UPDATE_STATE_COMPLETED
    criteria = SlotCriteria(down.__contains__, is_relevant=lambda task: keeps_old or belongs_to(task, service))
    slots = classify_slots(tasks, service, criteria)
    running = sum(slot.kind is SlotClass.HEALTHY for slot in slots)
    failed = [slot.task for slot in slots if slot.kind is SlotClass.FAILED]
    live = list(filter(should_run, tasks))
    if not has_unfinished_update(service):
        # A start-first update that tolerates failures keeps the old task if its replacement fails.
        failed_slots = set(map(slot_of, failed))
        live = [task for task in live if slot_of(task) not in failed_slots]
    desired = desired_tasks(service)
    reason, failing = _main_reason(service, live, [task for task in tasks if not should_run(task)], since_ms)
    if desired == 0 and is_global(service):
        reason = _NO_ELIGIBLE_NODE
    if failed and not reason:
        reason, failing = permanent_failure(failed)
    serves_latest = running or not has_fallback(service)
    return ServiceStatus(
        name=name_of(service),
        desired=desired or 0,
        restarts=_restarts((slot.task for slot in slots if should_run(slot.task)), since_ms),
        state=WORKING if desired is None else _state(service, slots, live, desired),
        canaries=running if has_canary(service) and not is_waiting(service) else None,
        reason=reason,
        failing_task_id=failing,
        endpoint=_served_endpoint(service) if serves_latest else stable_endpoint(service),
        is_idle=bool(service.idle_since_unix_ms),
    )


def _restarts(tasks: Iterable[Task], since_ms: int) -> int:
    return sum(task.restart_count for task in tasks if task.meta.created_at_unix_ms >= since_ms)


def _served_endpoint(service: Service) -> Endpoint:
    return Endpoint(spec=service.endpoint.spec, ports=served_ports(service), virtual_ips=service.endpoint.virtual_ips)


def stable_endpoint(service: Service) -> Endpoint:
    """Returns a service's endpoint, with each published port pointing to the target port of the stable revision.

    This is what users can reach while no task of the new revision is running.
    """
    endpoint = _served_endpoint(service)
    stable = service.previous.spec.endpoint
    targets = {port_name(port): port.target_port for port in numbered_ports(service, stable.ports)}
    for port in endpoint.ports:
        port.target_port = targets.get(port_name(port), port.target_port)
    return endpoint


def _is_canary_settled(service: Service, live: Sequence[Task], running: int, done: int, desired: int) -> bool:
    """Returns whether a service's canaries are all running, beside the expected number of stable tasks.

    Stable tasks that are being restarted after a failure are not waited for, because the update may be their fix.
    """
    wanted, are_additional = canary_count(service, desired)
    stable = [task for task in live if task.spec_version == service.previous.spec_version]
    if any(task.status.state != TASK_STATE_RUNNING and not task.restart_count for task in stable):
        return False
    canaries = running + done
    if canaries < len(live) - len(stable):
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


def _evaluate_job(service: Service, tasks: Iterable[Task], since_ms: int) -> ServiceStatus:
    """Returns the status of a job, which converges when every slot of its current run has completed."""
    run = current_run(service, tasks).values()
    active = [slot.task for slot in run if slot.state is SlotState.ACTIVE]
    failed = [slot.task for slot in run if slot.state is SlotState.FAILED]
    completed = sum(slot.state is SlotState.COMPLETED for slot in run)
    desired = desired_tasks(service)
    state = WORKING
    if is_waiting(service):
        state = WAITING
    elif active and all(is_unplaced(task) for task in active):
        state = UNPLACED
    elif not active and desired is not None and completed + len(failed) >= desired:
        state = FAILED if failed else CONVERGED
    attempts = [task for slot in run for task in slot.attempts]
    reason, failing = permanent_failure(failed) if failed else _main_reason(service, active, attempts, since_ms)
    return ServiceStatus(
        name=name_of(service),
        desired=desired or 0,
        restarts=_restarts((slot.task for slot in run), since_ms),
        state=state,
        reason=_NO_ELIGIBLE_NODE if desired == 0 and is_global(service) else reason,
        failing_task_id=failing,
        endpoint=_served_endpoint(service),
        completed=completed,
    )


def permanent_failure(tasks: Iterable[Task]) -> tuple[str, str]:
    """Returns a failure message and the task's ID for the most recent of the tasks that will not be restarted."""
    last = max(tasks, key=lambda task: task.status.timestamp_unix_ms)
    why = f"exit code 0 ({exit_advice(last)})" if last.status.state == TASK_STATE_COMPLETE else _status_text(last)
    return f"{short_name(last)} failed: {why}; its restart policy allows no more attempts", last.id


def _state(
    service: Service, slots: Sequence[SlotHealth], live: Sequence[Task], desired: int
) -> ServiceStatus.State.ValueType:
    """Returns the state of a service, given the `slots` of its latest revision and the `live` tasks of any revision."""
    update = update_state(service)
    kinds = Counter(slot.kind for slot in slots)
    running, failed = kinds[SlotClass.HEALTHY], kinds[SlotClass.FAILED]
    current = [slot.task for slot in slots if should_run(slot.task)]
    done = len(slots) - len(current) - failed
    if update == UpdateState.UPDATE_STATE_ROLLBACK_COMPLETED:
        is_broken = failed or any(kinds[each] for each in CRASHED_CLASSES) or any(map(is_unplaced, live))
        return FAILED if is_broken else ROLLED_BACK
    if awaits_promotion(service) and _is_canary_settled(service, live, running, done, desired):
        return CONVERGED  # `apply_dependencies` makes this AWAITS_PROMOTION once the canaries have been monitored.
    if update in _BY_UPDATE or is_waiting(service):
        return _BY_UPDATE.get(update, WAITING)
    is_settled = len(live) == running and update != UpdateState.UPDATE_STATE_UPDATING and not has_canary(service)
    if is_settled and running <= desired <= running + done + failed:
        return CONVERGED if desired <= running + done else FAILED
    if failed and has_canary(service):
        return FAILED
    return UNPLACED if len(live) >= desired and _lacks_only_nodes(service, live, current) else WORKING


def _lacks_only_nodes(service: Service, live: Sequence[Task], current: Sequence[Task]) -> bool:
    """Returns whether some tasks of a service are not running yet, and none of those can be placed."""
    awaited = live
    tolerated = 0
    if is_rolling_forward(service) and not has_canary(service):
        # An old task without a node is no obstacle to the rollout that will replace it.
        awaited = current
        # The rollout also tolerates as many unplaced replicas as the previous revision would have had.
        tolerated = service.rollout.update.unplaced_before
    missing = [task for task in awaited if task.status.state < TASK_STATE_RUNNING]
    return len(missing) > tolerated and all(map(is_unplaced, missing))


def _main_reason(service: Service, live: list[Task], ended: list[Task], since_ms: int) -> tuple[str, str]:
    """Returns the most useful explanation of why a service has not converged, and the ID of the failed task.

    Either string is empty if there is no explanation or no failed task.
    """
    if is_waiting(service) and not has_paused_update(service):
        return service.rollout.wait.message, ""
    if update_state(service) in _BY_UPDATE:
        failures = (task for task in ended if has_crashed(task) or is_overdue(task))
        failed = max(failures, key=lambda task: task.status.timestamp_unix_ms, default=None)
        reason = service.rollout.update.message or "the update did not succeed"
        reason = reason.replace("rollback completed", "it was rolled back")  # Swarm's wording sounds like a success.
        is_paused = _BY_UPDATE[update_state(service)] == PAUSED
        # Name only the task that caused it: after a pause that task has the current spec, and after a rollback it has
        # the abandoned spec.
        if failed and is_current(failed, service) == is_paused:
            if failed.status.state == TASK_STATE_COMPLETE:
                reason += f" ({short_name(failed)} exited with code 0: {exit_advice(failed)})"
            elif failed.status.error not in reason:
                reason += f" ({short_name(failed)} failed: {failed.status.error})"
        return reason, failed.id if failed else ""
    waiting = [task for task in live if task.status.state != TASK_STATE_RUNNING]
    # Failures of earlier revisions are irrelevant.
    return waiting_reason(waiting, [task for task in (*live, *ended) if is_current(task, service)], since_ms)


def waiting_reason(waiting: Sequence[Task], history: Iterable[Task], since_ms: int) -> tuple[str, str]:
    """Explains why tasks are not running yet, and returns the explanation and the ID of the failed task, if any.

    The best explanation is a task in `history` that has failed in one of their slots since `since_ms`.
    """
    if not waiting:
        return "", ""
    slots = {slot_of(task) for task in waiting}
    failed = _newest_failure(
        task for task in history if task.status.timestamp_unix_ms >= since_ms and slot_of(task) in slots
    )
    # A task that was lost with its node does not explain why its replacement cannot be placed.
    is_old_news = failed is not None and failed.status.reason in _LOSSES and any(map(is_unplaced, waiting))
    if failed is not None and not is_old_news:
        state = "is overdue" if is_overdue(failed) else enum_word(TaskState, failed.status.state)
        return f"{short_name(failed)} {state}: {_status_text(failed)}", failed.id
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


def _newest_failure(tasks: Iterable[Task]) -> Task | None:
    failures = (
        task for task in tasks if task.status.state in (TASK_STATE_FAILED, TASK_STATE_REJECTED) or is_overdue(task)
    )
    return max(failures, key=lambda task: task.status.timestamp_unix_ms, default=None)


def short_name(task: Task) -> str:
    """Returns a task's name without the stack's prefix, such as ``web.2``."""
    name = slot_name(task)
    stack = task.service_labels.get(NAMESPACE_LABEL, "")
    return name.removeprefix(f"{stack}_") if stack else name

"""Evaluates a service's rollout on the leader, and stores its phase.

`orch_model.services.rollout_status` evaluates the service's own tasks. This module adds what depends on the rest of the
cluster: the other members of a pod, the other services of the stack, and the heartbeats of nodes.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from orch_manager.releases.first_batch import HEARTBEAT_CHECK_MS, Heartbeats
from orch_manager.releases.pods import rollout_members
from orch_manager.releases.stack_phases import is_being_evaluated
from orch_manager.state import task_states
from orch_manager.state.pods import pod_services
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.services.modes import desired_tasks, is_global, is_job, is_scheduled, is_standalone, is_stopped
from orch_model.services.readiness import known_ports
from orch_model.services.releases import fails_requests, is_in_release
from orch_model.services.revisions import belongs_to, has_fallback, is_stable, is_waiting
from orch_model.services.rollout_status import (
    RolloutInputs,
    evaluate_rollout,
    has_lasted,
    monitor_period_ms,
    start_evaluation,
    status_after,
)
from orch_model.services.rollouts import RolloutEvent, has_paused_update, is_undecided
from orch_model.services.vacancies import is_unplaced
from orch_proto import objects_pb2 as objects
from orch_proto.objects_pb2 import Node, Service, Task

_GOOD: Final = (objects.ROLLOUT_PHASE_SUCCEEDED, objects.ROLLOUT_PHASE_MONITORING, objects.ROLLOUT_PHASE_CANARY)


def needs_evaluation(reader: StoreReader, service: Service) -> bool:
    """Returns whether a service's tasks can still change its rollout's phase.

    A service that has succeeded is evaluated until its stack's release has succeeded too.
    """
    if is_standalone(service) or (is_stopped(service) and not service.rollout.is_skipped):
        return False
    has_worked = service.rollout.phase == objects.ROLLOUT_PHASE_SUCCEEDED and is_stable(service)
    return not has_worked or (not service.is_pending_removal and is_being_evaluated(reader, service.stack_id))


def record_rollout_status(
    transaction: Transaction,
    service: Service,
    tasks: Sequence[Task],
    proven_slots: int,
    silence_s: Callable[[str], int],
) -> int | None:
    """Evaluates a service's rollout and stores its phase. On success, the latest revision becomes the stable one.

    Args:
        transaction: The transaction in which the service is changed.
        service: The service to evaluate.
        tasks: All of its tasks.
        proven_slots: See `RolloutInputs.proven_slots`.
        silence_s: Returns for a node ID how many seconds ago that node sent its last heartbeat.

    Returns:
        When to evaluate the service again, in Unix milliseconds, or None if only a change can alter the result.
    """
    inputs = _rollout_inputs(transaction, service, tasks, transaction.now_unix_ms, proven_slots)
    status = evaluate_rollout(inputs)
    edited = copy_of(service)
    is_new_failure = status.cause == objects.CAUSE_CRASH_LOOP and service.rollout.phase != status.phase
    if is_new_failure and _others_are_starting(transaction, service):
        # Many applications exit until their database is up, so the crashes so far do not count.
        edited.rollout.evaluation.excused_until_unix_ms = transaction.now_unix_ms
        status = evaluate_rollout(replace(inputs, service=edited))
    if status.phase in _GOOD and has_fallback(service) and not _pod_works(transaction, service):
        status = status_after(service, RolloutEvent.RESTARTED)
    heartbeats = Heartbeats(transaction.now_unix_ms, silence_s)
    if status.phase in _GOOD and _awaits_heartbeat(transaction, inputs, heartbeats):
        return transaction.now_unix_ms + HEARTBEAT_CHECK_MS
    if _replaces_with_nothing(transaction, service):
        status = status_after(service, RolloutEvent.FAILED, objects.CAUSE_UNPLACED)
    edited.rollout.phase = status.phase
    # Each write makes a concurrent `docker service update` fail, so further crashes do not update `task_id`.
    if status.cause != service.rollout.evaluation.cause:
        edited.rollout.evaluation.cause = status.cause
        edited.rollout.evaluation.task_id = status.task_id
    # A service without tasks succeeds, but that says nothing about its applications.
    can_become_stable = is_scheduled(service) or desired_tasks(service) != 0
    if status.phase == objects.ROLLOUT_PHASE_SUCCEEDED and can_become_stable:
        edited.stable_revision = service.revision
    _remember_ports(transaction, service, edited, tasks)
    if edited != service:
        transaction.stage(edited)
    return status.review_at_ms


def _remember_ports(reader: StoreReader, service: Service, edited: Service, tasks: Sequence[Task]) -> None:
    """Stores in `edited` on which ports the latest revision listens, for new tasks in slots that have no history.

    To save writes, the ports are stored only when the phase changes. The exception is a task whose wait for a port has
    timed out, because the remaining slots should not wait for that port too.
    """
    has_timed_out = any(task.status.closed_ports and task_states.is_serving(task) for task in tasks)
    if edited.rollout.phase == service.rollout.phase and not has_timed_out:
        return
    known = known_ports(service, reader.find(Task, service_id=service.id))
    if known is not None:
        edited.rollout.listening.CopyFrom(known)


def _pod_works(transaction: Transaction, service: Service) -> bool:
    """Returns whether the other members of a service's pod work, so that its new revision may succeed.

    The main service succeeds only when all sidecars work, and a sidecar only after the main service.
    """
    main, *sidecars = rollout_members(transaction, service)
    if main.id != service.id:
        return main.rollout.phase in _GOOD
    for sidecar in sidecars:
        tasks = transaction.find(Task, service_id=sidecar.id)
        status = evaluate_rollout(_rollout_inputs(transaction, sidecar, tasks, transaction.now_unix_ms))
        if status.phase not in _GOOD and not is_waiting(sidecar):
            return False
    return True


def _awaits_heartbeat(reader: StoreReader, inputs: RolloutInputs, heartbeats: Heartbeats) -> bool:
    """Returns whether a success must wait for a heartbeat, because a task on a dead node would still appear to run."""
    if _is_recovery_unconfirmed(inputs, heartbeats):
        return True
    return _is_revision_unconfirmed(inputs, heartbeats) and _displaces_others(reader, inputs.service)


def _is_revision_unconfirmed(inputs: RolloutInputs, heartbeats: Heartbeats) -> bool:
    """Returns whether new tasks seem to have passed monitoring, but no heartbeat since then confirms that."""
    service = inputs.service
    if is_stable(service) or is_job(service) or not monitor_period_ms(service):
        return False
    new = (task for task in inputs.tasks if task_states.is_serving(task) and belongs_to(task, service))
    lasted = [task for task in new if has_lasted(task, service, inputs.now_ms)]
    is_confirmed = any(has_lasted(task, service, heartbeats.last_heard_ms(task.node_id)) for task in lasted)
    return bool(lasted) and not is_confirmed


def _displaces_others(reader: StoreReader, service: Service) -> bool:
    """Returns whether a service's success may remove another service, or permanently take over its route or port."""
    if not service.stack_id:
        return False
    for other in reader.find(Service, stack_id=service.stack_id):
        if other.is_pending_removal or any(each.is_moving for each in other.routes_and_ports):
            return True
    return False


def _is_recovery_unconfirmed(inputs: RolloutInputs, heartbeats: Heartbeats) -> bool:
    """Returns whether a crash loop may only seem to have ended, because a node has died since the last start."""
    if inputs.service.rollout.evaluation.cause != objects.CAUSE_CRASH_LOOP:
        return False
    period_ms = monitor_period_ms(inputs.service)
    restarted = (task for task in inputs.tasks if task.restart_count and task_states.is_serving(task))
    return not all(
        heartbeats.was_heard_since(task.node_id, task.running_since_unix_ms + period_ms) for task in restarted
    )


def _replaces_with_nothing(reader: StoreReader, service: Service) -> bool:
    """Returns whether a new global service has no node, and its success would remove services that still serve."""
    if not is_global(service) or desired_tasks(service) != 0 or service.HasField("stable_revision"):
        return False
    return any(other.is_pending_removal for other in reader.find(Service, stack_id=service.stack_id))


def retry_if_unwell(reader: StoreReader, service: Service, now_ms: int) -> None:
    """Starts a new evaluation of a service that a deploy does not change, if the service is not working.

    The deploy then reports on that service too. This modifies `service`.
    """
    if service.rollout.phase not in (objects.ROLLOUT_PHASE_SUCCEEDED, objects.ROLLOUT_PHASE_FAILED):
        return
    if is_stopped(service):  # `orch stack start` will begin an evaluation.
        return
    if fails_requests(service):  # only a new update compares the revisions again
        return
    tasks = reader.find(Task, service_id=service.id)
    if _is_untroubled(reader, service, tasks):
        return
    retried = copy_of(service)
    start_evaluation(retried, now_ms)
    is_well = evaluate_rollout(_rollout_inputs(reader, retried, tasks, now_ms)).phase == objects.ROLLOUT_PHASE_SUCCEEDED
    if not is_well:
        start_evaluation(service, now_ms)


def _is_untroubled(reader: StoreReader, service: Service, tasks: Sequence[Task]) -> bool:
    """Returns whether a stable service has all its tasks running, and none of them has been restarted.

    This shortcut covers the usual case. Evaluating every slot would slow down each deploy of a large stack.
    """
    if service.rollout.phase != objects.ROLLOUT_PHASE_SUCCEEDED or not is_stable(service) or is_job(service):
        return False
    live = list(filter(task_states.should_run, tasks))
    return len(live) == desired_tasks(service) and all(
        task.status.state == task_states.RUNNING and not task.restart_count and not _is_down(reader, task.node_id)
        for task in live
    )


def _rollout_inputs(
    reader: StoreReader, service: Service, tasks: Sequence[Task], now_ms: int, proven_slots: int = 0
) -> RolloutInputs:
    # The main service's settings say how long to watch a sidecar, and how many failures to tolerate.
    if service.rollout.rolls_with_pod:
        main = rollout_members(reader, service)[0]
        service = copy_of(service)
        service.spec.update.CopyFrom(main.spec.update)
        service.spec.rollback.CopyFrom(main.spec.rollback)
    return RolloutInputs(service, tasks, partial(_is_down, reader), now_ms, proven_slots)


def _is_down(reader: StoreReader, node_id: str) -> bool:
    node = reader.get(Node, node_id)
    return node is not None and node.status.state == objects.NODE_STATE_DOWN


def _others_are_starting(reader: StoreReader, crashing: Service) -> bool:
    """Returns whether another service of the stack is still starting. The crashing service may depend on it."""
    if not crashing.stack_id:
        return False
    for other in reader.find(Service, stack_id=crashing.stack_id):
        if not is_undecided(other) or not is_in_release(other):
            continue
        # The members of a pod wait for each other.
        if all(member.id != crashing.id and only_needs_time(reader, member) for member in pod_services(reader, other)):
            return True
    return False


def only_needs_time(reader: StoreReader, service: Service) -> bool:
    """Returns whether nothing is known that would keep a service's tasks from starting."""
    is_troubled = service.rollout.evaluation.cause or service.reconcile_error
    is_blocked = is_waiting(service) or is_stopped(service) or has_paused_update(service)
    if is_troubled or is_blocked:
        return False
    # The rollout status does not say that a job, or an old task of an update, lacks a working node.
    awaited = [task for task in reader.find(Task, service_id=service.id) if task_states.should_run(task)]
    stuck = {task.id for task in awaited if is_unplaced(task) or _is_down(reader, task.node_id)}
    if not is_job(service):
        awaited = [task for task in awaited if not task_states.is_serving(task)]
    return not stuck or any(task.id not in stuck for task in awaited)

"""One reconciler for each kind of workload. Each takes the pure decisions for its kind in order, and applies them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from orch_manager.control_loops.orchestrator import (
    fresh_attempts,
    graceful_replacement,
    job_schedules,
    jobs,
    rebalance_moves,
    rolling_update,
    sidecars,
    slots,
    standalone,
    stopped,
    writes,
)
from orch_manager.control_loops.orchestrator.decisions import Decisions, ServiceContext, SetDesired
from orch_manager.control_loops.orchestrator.turn import Turn
from orch_manager.releases.completed_work import counts_as_server_ms, has_just_completed, may_complete
from orch_manager.releases.revision_choice import serving_service
from orch_manager.releases.service_phases import needs_evaluation, record_rollout_status
from orch_manager.state import task_states
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import cluster_of
from orch_model.services.modes import is_global, is_job, is_scheduled, is_standalone, is_stopped
from orch_model.services.releases import ROLLBACK_STATES, UNFINISHED
from orch_model.services.revisions import is_waiting
from orch_model.services.workloads import Workload, workload_of
from orch_proto import defaults
from orch_proto.objects_pb2 import WAIT_REASON_START, Service
from orch_proto.types_pb2 import UPDATE_STATE_COMPLETED, UPDATE_STATE_ROLLBACK_COMPLETED

#: How often an update is checked while it lacks only the nodes' reports of its last requests.
_REPORT_CHECK_MS: Final = 250
#: How often a start is checked while it waits. The failure of an indirect dependency does not queue it.
_START_CHECK_MS: Final = 1000


def reconcile(turn: Turn) -> None:
    """Brings a service's tasks closer to its spec, and evaluates the result."""
    _forget_routes(turn)
    sidecars.follow_stop(turn.transaction, turn.service)
    service = turn.service
    if service.wait.reason == WAIT_REASON_START and not is_stopped(service):
        turn.wake_at(turn.transaction.now_unix_ms + _START_CHECK_MS)
    if service.is_skipped:
        _reconcile_skipped(turn)
    elif is_stopped(service) and not is_scheduled(service):  # a schedule ends its own run
        turn.apply(stopped.decide(turn.context()))
    else:
        _RECONCILERS[workload_of(service)](turn)
        _record_completion(turn)
    if not needs_evaluation(turn.transaction, turn.service):
        return
    if turn.transaction.can_stage(Service, service.id):
        _evaluate(turn)
    else:
        turn.is_unfinished = True


def _evaluate(turn: Turn) -> None:
    context = turn.context()
    attempts = fresh_attempts.decide(context)
    if attempts.actions:
        turn.apply(attempts)
        turn.is_unfinished = True
        return
    turn.wake_at(
        record_rollout_status(turn.transaction, context.service, context.tasks, context.resting_done, context.silence_s)
    )


def global_nodes(context: ServiceContext) -> set[str]:
    """Returns the IDs of the nodes that count towards a global service or job."""
    context = replace(context, service=serving_service(context.service))
    return jobs.counted_nodes(context) if is_job(context.service) else slots.target_nodes(context)


def _reconcile_replicated(turn: Turn) -> None:
    if not _change_tasks(turn, rebalance_moves.decide(turn.context())):
        return
    if _change_tasks(turn, slots.decide(_pod_context(turn))) and not is_waiting(turn.service):
        _advance_update(turn, *rolling_update.decide(_pod_context(turn)))


def _pod_context(turn: Turn) -> ServiceContext:
    return sidecars.with_sidecar_tasks(turn.transaction, turn.context())


def _reconcile_global(turn: Turn) -> None:
    _count_nodes(turn)
    _reconcile_replicated(turn)  # its slots are its nodes


def _reconcile_sidecar(turn: Turn) -> None:
    sidecars.follow_count(turn.transaction, turn.service)
    sidecars.follow_rollout(turn.transaction, turn.context())
    if _change_tasks(turn, sidecars.decide(turn.transaction, turn.context())) and not is_waiting(turn.service):
        _advance_update(turn, *sidecars.decide_update(turn.transaction, turn.context()))


def _reconcile_job(turn: Turn) -> None:
    writes.record_job_run(turn.transaction, turn.service.id)
    _continue_run(turn)


def _reconcile_scheduled_job(turn: Turn) -> None:
    timers = Decisions()
    is_paused = bool(cluster_of(turn.transaction).backups_paused_since_unix_ms)
    edited = job_schedules.decide(turn.context(), timers, is_paused=is_paused)
    turn.apply(timers)
    if edited == turn.service:
        _continue_run(turn)
    else:
        turn.transaction.stage(edited)  # which queues it again


def _reconcile_skipped(turn: Turn) -> None:
    """Stops the tasks of the abandoned revision. They stay in the history, because they say what went wrong."""
    live = filter(task_states.should_run, turn.context().tasks)
    stops = Decisions([SetDesired(task, task_states.SHUTDOWN, "it was rolled back") for task in live])
    state = turn.service.update_status.state
    if _change_tasks(turn, stops) and state in UNFINISHED:
        end = UPDATE_STATE_ROLLBACK_COMPLETED if state in ROLLBACK_STATES else UPDATE_STATE_COMPLETED
        change = rolling_update.SetUpdateState(end, "rollback completed; the earlier revision is not run again")
        writes.write_update_state(turn.transaction, turn.service, change)


def _record_completion(turn: Turn) -> None:
    """Stores whether a service has turned out to be a one-shot task or a server. See `releases.completed_work`."""
    service = turn.service
    if is_standalone(service) or not may_complete(service):
        return
    tasks = turn.context().tasks
    if service.has_completed:
        due_ms = counts_as_server_ms(service, tasks)
        if due_ms is None or turn.transaction.now_unix_ms < due_ms:
            turn.wake_at(due_ms)
            return
    elif not has_just_completed(service, tasks):
        return
    if turn.transaction.can_stage(Service, service.id):
        edited = copy_of(service)
        edited.has_completed = not service.has_completed
        turn.transaction.stage(edited)
    else:
        turn.is_unfinished = True


def _reconcile_container(turn: Turn) -> None:
    context = turn.context()
    removal_ms = standalone.removal_time_ms(context)
    if removal_ms is not None and removal_ms <= context.now_ms:
        edited = copy_of(context.service)
        edited.pending_delete = True
        turn.transaction.stage(edited)
    else:
        turn.wake_at(removal_ms)
        turn.apply(standalone.decide(context))


_RECONCILERS: Final[Mapping[Workload, Callable[[Turn], None]]] = {
    Workload.REPLICATED: _reconcile_replicated,
    Workload.GLOBAL: _reconcile_global,
    Workload.SIDECAR: _reconcile_sidecar,
    Workload.JOB: _reconcile_job,
    Workload.SCHEDULED_JOB: _reconcile_scheduled_job,
    Workload.CONTAINER: _reconcile_container,
}


def _change_tasks(turn: Turn, decisions: Decisions) -> bool:
    """Applies decisions about tasks that may serve requests. Returns whether there is room for another decision."""
    graceful_replacement.delay_for_proxy(turn.context(), decisions)
    if turn.apply(decisions) and turn.transaction.has_room():
        return True
    turn.is_unfinished = True
    return False


def _advance_update(turn: Turn, decisions: Decisions, change: rolling_update.SetUpdateState | None) -> None:
    if change is None:
        _change_tasks(turn, decisions)
    elif change.state == UPDATE_STATE_COMPLETED and turn.awaits_reports(turn.transaction, turn.service):
        turn.wake_at(turn.transaction.now_unix_ms + _REPORT_CHECK_MS)
    else:
        writes.write_update_state(turn.transaction, turn.service, change)
        turn.is_unfinished = True


def _continue_run(turn: Turn) -> None:
    if is_global(turn.service):
        _count_nodes(turn)
    turn.apply(jobs.decide(turn.context()))


def _count_nodes(turn: Turn) -> None:
    context = turn.context()
    writes.record_node_count(turn.transaction, context.service, len(global_nodes(context)) + len(context.resting))


def _forget_routes(turn: Turn) -> None:
    """Takes a service off the ingress nodes once the requests to its last route have had their time."""
    if not turn.service.unrouted_at_unix_ms:
        return
    due_ms = turn.service.unrouted_at_unix_ms + defaults.ROUTE_STOP_DELAY_MS
    if turn.transaction.now_unix_ms < due_ms:
        turn.wake_at(due_ms)
    else:
        edited = copy_of(turn.service)
        edited.unrouted_at_unix_ms = 0
        turn.transaction.stage(edited)

"""The reconcilers for each kind of workload: replicated and global services, sidecars, jobs and containers.

Each reconciler calls the pure decision functions for its kind in order, and applies their actions.
"""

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
from orch_manager.control_loops.orchestrator.reconciliation import Reconciliation
from orch_manager.control_loops.orchestrator.rolling_update import UpdateChange, UpdateStep
from orch_manager.releases.completed_work import counts_as_server_ms, has_just_completed, may_complete
from orch_manager.releases.migrations import is_finishing_migration
from orch_manager.releases.revision_choice import serving_service
from orch_manager.releases.service_phases import needs_evaluation, record_rollout_status
from orch_manager.state import task_states
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import cluster_of
from orch_model.backups.recovery_mode import is_in_recovery_mode
from orch_model.services.modes import is_global, is_job, is_scheduled, is_standalone, is_stopped
from orch_model.services.revisions import is_waiting
from orch_model.services.rollouts import has_unfinished_update, was_rolled_back
from orch_model.services.workloads import Workload, workload_of
from orch_proto import defaults
from orch_proto.objects_pb2 import WAIT_REASON_START, Service

#: How often to check an update that is complete except for the nodes' reports on its last requests.
_REPORT_CHECK_MS: Final = 250
#: How often to check a service that waits for its dependencies after `orch stack start`. It must be polled, because the
#: failure of an indirect dependency does not queue it.
_START_CHECK_MS: Final = 1000


def reconcile(reconciliation: Reconciliation) -> None:
    """Reconciles one service: brings its tasks closer to its spec, and then updates its rollout status."""
    _forget_routes(reconciliation)
    sidecars.follow_stop(reconciliation.transaction, reconciliation.service)
    service = reconciliation.service
    if service.rollout.wait.reason == WAIT_REASON_START and not is_stopped(service):
        reconciliation.wake_at(reconciliation.transaction.now_unix_ms + _START_CHECK_MS)
    if is_finishing_migration(service) and not is_stopped(service):
        reconciliation.apply(jobs.let_finish(reconciliation.context()))
    elif service.rollout.is_skipped:
        _reconcile_skipped(reconciliation)
    # For a stopped scheduled job, `job_schedules` ends the current run.
    elif is_stopped(service) and not is_scheduled(service):
        reconciliation.apply(stopped.decide(reconciliation.context()))
    else:
        _RECONCILERS[workload_of(service)](reconciliation)
        _record_completion(reconciliation)
    if not needs_evaluation(reconciliation.transaction, reconciliation.service):
        return
    if reconciliation.transaction.can_stage(Service, service.id):
        _evaluate(reconciliation)
    else:
        reconciliation.is_unfinished = True


def _evaluate(reconciliation: Reconciliation) -> None:
    context = reconciliation.context()
    attempts = fresh_attempts.decide(context)
    if attempts.actions:
        reconciliation.apply(attempts)
        reconciliation.is_unfinished = True
        return
    reconciliation.wake_at(
        record_rollout_status(
            reconciliation.transaction, context.service, context.tasks, context.resting_done, context.silence_s
        )
    )


def global_nodes(context: ServiceContext) -> set[str]:
    """Returns the IDs of the nodes that count towards a global service or job."""
    context = replace(context, service=serving_service(context.service))
    return jobs.counted_nodes(context) if is_job(context.service) else slots.target_nodes(context)


def _reconcile_replicated(reconciliation: Reconciliation) -> None:
    if not _change_tasks(reconciliation, rebalance_moves.decide(reconciliation.context())):
        return
    if _change_tasks(reconciliation, slots.decide(_pod_context(reconciliation))) and not is_waiting(
        reconciliation.service
    ):
        _advance_update(reconciliation, *rolling_update.decide(_pod_context(reconciliation)))


def _pod_context(reconciliation: Reconciliation) -> ServiceContext:
    return sidecars.with_sidecar_tasks(reconciliation.transaction, reconciliation.context())


def _reconcile_global(reconciliation: Reconciliation) -> None:
    _count_nodes(reconciliation)
    # A global service is reconciled like a replicated service whose slots are nodes.
    _reconcile_replicated(reconciliation)


def _reconcile_sidecar(reconciliation: Reconciliation) -> None:
    sidecars.follow_count(reconciliation.transaction, reconciliation.service)
    sidecars.follow_rollout(reconciliation.transaction, reconciliation.context())
    if _change_tasks(
        reconciliation, sidecars.decide(reconciliation.transaction, reconciliation.context())
    ) and not is_waiting(reconciliation.service):
        _advance_update(reconciliation, *sidecars.decide_update(reconciliation.transaction, reconciliation.context()))


def _reconcile_job(reconciliation: Reconciliation) -> None:
    writes.record_job_run(reconciliation.transaction, reconciliation.service.id)
    _continue_run(reconciliation)


def _reconcile_scheduled_job(reconciliation: Reconciliation) -> None:
    timers = Decisions()
    is_paused = is_in_recovery_mode(cluster_of(reconciliation.transaction))
    edited = job_schedules.decide(reconciliation.context(), timers, is_paused=is_paused)
    reconciliation.apply(timers)
    if edited == reconciliation.service:
        _continue_run(reconciliation)
    else:
        reconciliation.transaction.stage(edited)  # This write queues the service again.


def _reconcile_skipped(reconciliation: Reconciliation) -> None:
    """Reconciles a job or one-shot service that a rollback has restored, and that must not run again.

    The tasks of the abandoned revision are stopped, and the rollback is marked as completed. The tasks stay in the
    history, because they show what went wrong.
    """
    live = filter(task_states.should_run, reconciliation.context().tasks)
    stops = Decisions([SetDesired(task, task_states.SHUTDOWN, "it was rolled back") for task in live])
    if _change_tasks(reconciliation, stops) and has_unfinished_update(reconciliation.service):
        change = UpdateChange(UpdateStep.COMPLETE, "rollback completed; the earlier revision is not run again")
        writes.write_update_state(reconciliation.transaction, reconciliation.service, change)


def _record_completion(reconciliation: Reconciliation) -> None:
    """Updates `Service.has_completed`, which says whether the service is a one-shot task or a server.

    The rules are in `releases.completed_work`.
    """
    service = reconciliation.service
    if is_standalone(service) or not may_complete(service):
        return
    tasks = reconciliation.context().tasks
    if service.has_completed:
        due_ms = counts_as_server_ms(service, tasks)
        if due_ms is None or reconciliation.transaction.now_unix_ms < due_ms:
            reconciliation.wake_at(due_ms)
            return
    elif not has_just_completed(service, tasks):
        return
    if reconciliation.transaction.can_stage(Service, service.id):
        edited = copy_of(service)
        edited.has_completed = not service.has_completed
        reconciliation.transaction.stage(edited)
    else:
        reconciliation.is_unfinished = True


def _reconcile_container(reconciliation: Reconciliation) -> None:
    context = reconciliation.context()
    removal_ms = standalone.removal_time_ms(context)
    if removal_ms is not None and removal_ms <= context.now_ms:
        edited = copy_of(context.service)
        edited.pending_delete = True
        reconciliation.transaction.stage(edited)
    else:
        reconciliation.wake_at(removal_ms)
        reconciliation.apply(standalone.decide(context))


_RECONCILERS: Final[Mapping[Workload, Callable[[Reconciliation], None]]] = {
    Workload.REPLICATED: _reconcile_replicated,
    Workload.GLOBAL: _reconcile_global,
    Workload.SIDECAR: _reconcile_sidecar,
    Workload.JOB: _reconcile_job,
    Workload.SCHEDULED_JOB: _reconcile_scheduled_job,
    Workload.CONTAINER: _reconcile_container,
}


def _change_tasks(reconciliation: Reconciliation, decisions: Decisions) -> bool:
    """Applies decisions about tasks that may serve requests, delaying their stops for a polling proxy.

    Returns whether the transaction has room for more decisions.
    """
    graceful_replacement.delay_for_proxy(reconciliation.context(), decisions)
    if reconciliation.apply(decisions) and reconciliation.transaction.has_room():
        return True
    reconciliation.is_unfinished = True
    return False


def _advance_update(reconciliation: Reconciliation, decisions: Decisions, change: UpdateChange | None) -> None:
    if change is None:
        _change_tasks(reconciliation, decisions)
    elif (
        change.step is UpdateStep.COMPLETE
        and not was_rolled_back(reconciliation.service)
        and reconciliation.awaits_reports(reconciliation.transaction, reconciliation.service)
    ):
        reconciliation.wake_at(reconciliation.transaction.now_unix_ms + _REPORT_CHECK_MS)
    else:
        writes.write_update_state(reconciliation.transaction, reconciliation.service, change)
        reconciliation.is_unfinished = True


def _continue_run(reconciliation: Reconciliation) -> None:
    if is_global(reconciliation.service):
        _count_nodes(reconciliation)
    reconciliation.apply(jobs.decide(reconciliation.context()))


def _count_nodes(reconciliation: Reconciliation) -> None:
    context = reconciliation.context()
    writes.record_node_count(
        reconciliation.transaction, context.service, len(global_nodes(context)) + len(context.resting)
    )


def _forget_routes(reconciliation: Reconciliation) -> None:
    """Removes a service from the ingress nodes some time after it has lost its last route.

    This clears `unrouted_at_unix_ms` once the requests that were still in flight have had time to finish.
    """
    if not reconciliation.service.unrouted_at_unix_ms:
        return
    due_ms = reconciliation.service.unrouted_at_unix_ms + defaults.ROUTE_STOP_DELAY_MS
    if reconciliation.transaction.now_unix_ms < due_ms:
        reconciliation.wake_at(due_ms)
    else:
        edited = copy_of(reconciliation.service)
        edited.unrouted_at_unix_ms = 0
        reconciliation.transaction.stage(edited)

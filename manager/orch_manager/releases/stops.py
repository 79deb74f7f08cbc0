"""Suspends a service's rollout for `orch stack stop`, and continues it for `orch stack start`.

A stopped service accepts changes, but its rollout makes no progress, so no revision succeeds without having run.

After the start, the service gets no task while one of its dependencies is still starting. This applies to the stable
revision too, because a database migration may have been deployed in the meantime. If the dependency fails, the stable
revision runs, as in any other failed release. Otherwise the new revision gets all slots at once. A cluster restore
starts services in the same way.
"""

from orch_manager.releases.completed_work import may_complete
from orch_manager.releases.dependencies import UNCHECKED, ServiceLookup, is_abandoned, unmet_condition
from orch_manager.releases.pods import pod_obstacle, waiting_together
from orch_manager.releases.revision_choice import is_paused_or_at_canaries, shares_slots
from orch_manager.releases.service_phases import only_needs_time
from orch_manager.state import task_states
from orch_manager.state.pods import pod_services
from orch_manager.state.volumes.copies import local_volumes, lost_copies
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader, cluster_of
from orch_model.backups.recovery_mode import is_in_recovery_mode
from orch_model.services.canary import has_canary
from orch_model.services.constraints import constraints_of, unmet_reason
from orch_model.services.modes import desired_tasks, is_global, is_job, is_scheduled, is_stopped
from orch_model.services.pods import sidecar_target
from orch_model.services.releases import is_in_release
from orch_model.services.revisions import has_fallback, is_stable, is_waiting
from orch_model.services.rollout_status import start_evaluation_after_scaling
from orch_model.services.rollouts import is_rolling_forward, is_undecided, pause_update, set_wait
from orch_proto.objects_pb2 import (
    ROLLOUT_PHASE_IN_PROGRESS,
    ROLLOUT_PHASE_MONITORING,
    ROLLOUT_PHASE_SUCCEEDED,
    WAIT_REASON_CONDITION,
    WAIT_REASON_START,
    WAIT_REASON_STOPPED_SERVICE,
    WAIT_REASON_UNCHECKED,
    Node,
    Service,
    Stack,
    Task,
    Wait,
)
from orch_proto.types_pb2 import (
    CANARY_STAGE_STARTING,
)


def as_stopped(service: Service, now_ms: int) -> Service:
    """Returns a copy of a service that is marked as stopped, so that the orchestrator stops all its tasks."""
    edited = copy_of(service)
    edited.stopped_since_unix_ms = now_ms
    edited.idle_since_unix_ms = 0
    if edited.HasField("autoscale"):
        edited.autoscale.short_since_unix_ms = 0
    if _is_spreading(service):
        # Otherwise, the start would give every slot to an unproven revision, including those that still worked.
        pause_update(edited, "update paused: the service was stopped before it had finished")
    return edited


def _is_spreading(service: Service) -> bool:
    """Returns whether an update that may still fail is running, and some slots can still run the stable revision."""
    if not shares_slots(service) or is_paused_or_at_canaries(service) or service.rollout.rolls_with_pod:
        return False
    if not is_rolling_forward(service) or service.rollout.phase == ROLLOUT_PHASE_MONITORING:
        return False
    return len(service.previous.lost_slots) < (desired_tasks(service) or 1)


def as_started(reader: StoreReader, service: Service, now_ms: int, *, has_lost_tasks: bool = False) -> Service:
    """Returns a copy of a stopped service that runs again. The time that it was stopped counts towards no deadline."""
    edited = copy_of(service)
    edited.stopped_since_unix_ms = 0
    if service.rollout.wait.reason == WAIT_REASON_STOPPED_SERVICE:  # its dependents must not copy an outdated reason
        edited.rollout.wait.reason = WAIT_REASON_UNCHECKED
        edited.rollout.wait.message = UNCHECKED
    if is_job(service) or service.rollout.is_skipped:
        return edited
    start_evaluation_after_scaling(edited, now_ms)
    edited.ClearField("global_nodes")
    if has_fallback(service) and not service.previous.has_completed:
        edited.previous.stays_stopped = True
    if is_rolling_forward(service):
        edited.rollout.update.started_at_unix_ms = now_ms
        if has_canary(service):
            edited.rollout.update.canary = CANARY_STAGE_STARTING
        elif unmet := _unmet_new_constraints(reader, service):
            pause_update(edited, f"update paused: {unmet}")
    # A sidecar follows its main service, and a rollout that has begun waits again only after a cluster restore.
    may_wait = not sidecar_target(service.spec.task) and (is_stable(service) or is_waiting(service) or has_lost_tasks)
    if may_wait and any(member.spec.depends_on for member in pod_services(reader, service)):
        wait = Wait(
            reason=WAIT_REASON_START, message=UNCHECKED, since_unix_ms=service.rollout.wait.since_unix_ms or now_ms
        )
        wait.accepts_stable = service.rollout.wait.accepts_stable
        set_wait(edited, wait)
    return edited


def _unmet_new_constraints(reader: StoreReader, service: Service) -> str:
    """Returns why no node meets a new revision's placement constraints, or an empty string if one does.

    After a start, such a revision would take all slots and run in none. Global services are exempt, because they only
    have slots on nodes that meet the constraints.
    """
    constraints = constraints_of(service.spec.task)
    is_new = has_fallback(service) and constraints != constraints_of(service.previous.spec.task)
    if not is_new or is_global(service) or service.rollout.rolls_with_pod:
        return ""
    return unmet_reason(constraints, reader.all(Node))


def with_start_checked(reader: StoreReader, service: Service, find: ServiceLookup) -> Service:
    """Checks what a service that was just started still has to wait for, and returns a copy with the new wait."""
    edited = copy_of(service)
    dependencies = (each for member in pod_services(reader, service) for each in member.spec.depends_on)
    for dependency in dependencies:
        found = find(dependency.service)
        if found is None:
            continue
        other, slots = found
        unmet = unmet_condition(dependency, other, slots)
        if unmet and _is_on_its_way(reader, other, service, find):
            edited.rollout.wait.service = unmet.service
            edited.rollout.wait.message = unmet.message
            return edited
    if service.is_pending_removal and _is_release_on_its_way(reader, service, find):
        edited.rollout.wait.service = ""
        edited.rollout.wait.message = "waits for the release that removes it"
    elif is_stable(service):
        set_wait(edited, None)
    else:  # its new revision keeps waiting
        edited.rollout.wait.reason = WAIT_REASON_UNCHECKED
        edited.rollout.wait.message = UNCHECKED
    return edited


def _is_release_on_its_way(reader: StoreReader, pruned: Service, find: ServiceLookup) -> bool:
    """Returns whether the release that removes `pruned` is likely to succeed, so `pruned` need not start."""
    stack = reader.get(Stack, pruned.stack_id)
    if stack is None or stack.current.phase not in (ROLLOUT_PHASE_IN_PROGRESS, ROLLOUT_PHASE_MONITORING):
        return False
    for other in filter(is_in_release, reader.find(Service, stack_id=stack.id)):
        if other.rollout.evaluation.cause or is_stopped(other):
            return False
        has_worked = other.rollout.phase in (ROLLOUT_PHASE_SUCCEEDED, ROLLOUT_PHASE_MONITORING)
        follows_others = is_scheduled(other) or sidecar_target(other.spec.task)
        if not has_worked and not follows_others and not _is_on_its_way(reader, other, pruned, find):
            return False
    return True


def _is_on_its_way(reader: StoreReader, other: Service, dependent: Service, find: ServiceLookup) -> bool:
    """Returns whether the dependency `other` will come up without help, so that `dependent` should wait for it.

    If `other` is itself waiting, this follows the chain of dependencies to its end.
    """
    seen = {dependent.id}  # the members of a pod can close a cycle
    while other.id not in seen:
        seen.add(other.id)
        if is_stopped(other) or is_scheduled(other) or is_abandoned(other) or sidecar_target(other.spec.task):
            return False
        if not is_waiting(other):
            return _awaits_recovery(reader, other) or (_is_working(reader, other) and only_needs_time(reader, other))
        wait = pod_obstacle(reader, waiting_together(reader, other), find)
        if wait is None:
            return not other.reconcile_error
        found = find(wait.service)
        if found is None or wait.reason != WAIT_REASON_CONDITION:
            return False
        other, _ = found
    return False


def _awaits_recovery(reader: StoreReader, service: Service) -> bool:
    """Returns whether a service has no task up because a volume of it, or the whole cluster, is still being restored.

    That takes an unknown time, in which a dependent service would use up its restarts.
    """
    live = list(filter(task_states.should_run, reader.find(Task, service_id=service.id)))
    if not live or any(map(task_states.is_serving, live)):
        return False
    has_lost_volume = any(lost_copies(reader, volume) for task in live for volume in local_volumes(task))
    return has_lost_volume or is_in_recovery_mode(cluster_of(reader))


def _is_working(reader: StoreReader, service: Service) -> bool:
    """Returns whether a service is still rolling out, or is running a one-shot task that may yet complete."""
    if is_undecided(service):
        return True
    # A long one-shot task looks like a server until it completes.
    live = list(filter(task_states.should_run, reader.find(Task, service_id=service.id)))
    return may_complete(service) and bool(live) and all(map(task_states.is_serving, live))

"""What `orch stack stop` and `start` do to a service's release.

A stopped service accepts changes, but its wait, its rollout and its evaluation stand still. So nothing succeeds without
having run. After the start, no revision gets a task while a dependency is on its way: the stable one would meet a
migration that was deployed meanwhile. If the dependency fails, the stable revision serves as in any other release.
Otherwise the new revision gets all slots at once, so only a rollback can bring the stable revision back.
"""

from __future__ import annotations

from orch_manager.releases.completed_work import may_complete
from orch_manager.releases.dependencies import UNCHECKED, ServiceLookup, is_abandoned, unmet_condition
from orch_manager.releases.pods import pod_obstacle, waiting_together
from orch_manager.releases.revision_choice import is_paused_or_at_canaries, shares_slots
from orch_manager.releases.service_phases import only_needs_time
from orch_manager.state import task_states
from orch_manager.state.pods import pod_services
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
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
    """Returns a copy of a service that is stopped, and so has no tasks."""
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
    """Returns whether an unproven update is under way, and the stable revision could still return to a slot."""
    if not shares_slots(service) or is_paused_or_at_canaries(service) or service.rollout.rolls_with_pod:
        return False
    if not is_rolling_forward(service) or service.rollout.phase == ROLLOUT_PHASE_MONITORING:
        return False
    return len(service.previous.lost_slots) < (desired_tasks(service) or 1)


def as_started(reader: StoreReader, service: Service, now_ms: int) -> Service:
    """Returns a copy of a stopped service that runs again. The time of the stop counts towards no deadline."""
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
    # A sidecar follows its main service, and a rollout that has begun does not wait again.
    may_wait = not sidecar_target(service.spec.task) and (is_stable(service) or is_waiting(service))
    if may_wait and any(member.spec.depends_on for member in pod_services(reader, service)):
        wait = Wait(
            reason=WAIT_REASON_START, message=UNCHECKED, since_unix_ms=service.rollout.wait.since_unix_ms or now_ms
        )
        wait.accepts_stable = service.rollout.wait.accepts_stable
        set_wait(edited, wait)
    return edited


def _unmet_new_constraints(reader: StoreReader, service: Service) -> str:
    """Returns why a new revision would take all slots only to wait for a node.

    A global one takes none without a node.
    """
    constraints = constraints_of(service.spec.task)
    is_new = has_fallback(service) and constraints != constraints_of(service.previous.spec.task)
    if not is_new or is_global(service) or service.rollout.rolls_with_pod:
        return ""
    return unmet_reason(constraints, reader.all(Node))


def with_start_checked(reader: StoreReader, service: Service, find: ServiceLookup) -> Service:
    """Returns a copy of a service whose start names what it waits for, or waits no longer."""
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
    """Returns whether the release that removes a service only needs time, so that the service need not start."""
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
    """Returns whether a dependency only needs time, or waits for a chain of services whose last one does."""
    seen = {dependent.id}  # the members of a pod can close a cycle
    while other.id not in seen:
        seen.add(other.id)
        if is_stopped(other) or is_scheduled(other) or is_abandoned(other) or sidecar_target(other.spec.task):
            return False
        if not is_waiting(other):
            return _is_working(reader, other) and only_needs_time(reader, other)
        wait = pod_obstacle(reader, waiting_together(reader, other), find)
        if wait is None:
            return not other.reconcile_error
        found = find(wait.service)
        if found is None or wait.reason != WAIT_REASON_CONDITION:
            return False
        other, _ = found
    return False


def _is_working(reader: StoreReader, service: Service) -> bool:
    if is_undecided(service):
        return True
    # A long one-shot task passes for a server before it completes.
    live = list(filter(task_states.should_run, reader.find(Task, service_id=service.id)))
    return may_complete(service) and bool(live) and all(map(task_states.is_serving, live))

"""Applies a new spec or replica count to a service, and starts the rollout that the change needs. No I/O."""

from typing import Final

from orch_manager.releases.completed_work import runs_once
from orch_manager.releases.dependencies import start_waiting
from orch_manager.releases.pauses import with_update_resumed
from orch_manager.releases.promotion import with_canary_promoted
from orch_manager.releases.revisions import mark_previous_rolled_back, revise
from orch_manager.releases.routes_and_ports import keep_routes_and_ports
from orch_manager.state.objects import copy_spec
from orch_manager.state.routes import note_last_route
from orch_manager.store.schema import copy_of
from orch_model.services import effects
from orch_model.services.canary import has_canary
from orch_model.services.modes import is_job, is_scheduled, is_standalone
from orch_model.services.pods import sidecar_target
from orch_model.services.releases import is_paused_by_failure
from orch_model.services.revisions import has_fallback, is_waiting
from orch_model.services.rollout_status import start_evaluation, start_evaluation_after_scaling
from orch_model.services.rollouts import forget_update, has_unfinished_update, set_wait, start_update, update_state
from orch_proto.objects_pb2 import JobStatus, Service
from orch_proto.options_pb2 import EFFECT_MOVES
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import CanaryStage, UpdateState

#: The settings whose change resumes an update that a failure has paused.
_RETRY_SETTINGS: Final = frozenset({"update", "rollback", "listen_timeout_ms"})


def with_new_spec(
    service: Service, spec: ServiceSpec, now_ms: int, *, is_rollback: bool = False, has_predecessor: bool = False
) -> Service:
    """Returns a copy of a service that has a new spec, and whose rollout has been started, resumed or left alone.

    Every change to a spec goes through this function, whether it comes from a deploy, Docker's API or a rollback.

    Args:
        service: The stored service.
        spec: The new spec, which has already been admitted.
        now_ms: The time of the change, in Unix milliseconds.
        is_rollback: Whether `spec` is an earlier spec. A rollback has no canary stage and waits for no dependency.
        has_predecessor: Whether the stack has a service that is pending removal, which this one may be replacing. An
            untested first revision then does not become the target of a rollback.
    """
    if is_standalone(service):  # a container has no revisions
        return _with_changed_container(service, spec)

    spec = _without_canary_restarts(spec, service)
    edited = revise(service, spec, has_predecessor=has_predecessor)
    if is_rollback and edited.revision != service.revision:
        mark_previous_rolled_back(edited)
    note_last_route(edited, service, now_ms)
    edited.idle_since_unix_ms = 0  # Wake an idle service, because only running tasks can test the change.
    if spec.mode != service.spec.mode:
        edited.scaled = effects.is_same_task_spec(service.spec, spec)
    if is_job(service):
        edited.rollout.is_skipped = False
        edited = _with_changed_job(edited, service, now_ms)
        if is_rollback and not edited.rollout.wait.accepts_stable:  # a scheduled run still needs its dependencies
            set_wait(edited, None)
        return edited
    if effects.needs_new_tasks(service.spec, spec):
        edited.rollout.is_skipped = False
        edited.has_completed = runs_once(spec, service)
    elif spec.mode != service.spec.mode:
        edited.rollout.is_skipped = False

    _set_spec_version(edited, service)
    edited = _with_rollout(edited, service, now_ms, is_rollback=is_rollback)
    keep_routes_and_ports(edited, service)
    edited.ClearField("global_nodes")  # recounted, because the constraints may have changed
    replaces_tasks = effects.replaces_tasks(service.spec, spec)
    if replaces_tasks or not effects.is_same_task_spec(service.spec, spec):
        edited.rollout.rolls_with_pod = replaces_tasks and bool(sidecar_target(spec.task))
    returns_to_stable = has_fallback(service) and edited.revision == service.stable_revision
    if is_rollback or returns_to_stable:  # a rollback waits for no dependency
        set_wait(edited, None)
    elif replaces_tasks or is_waiting(service):
        start_waiting(edited, now_ms)
    return edited


def with_new_run(job: Service, now_ms: int, *, accepts_stable: bool = False) -> Service:
    """Returns a copy of an unscheduled job that runs again from the start, once its dependencies are ready.

    With `accepts_stable`, the stable revision of a dependency is enough, so the run does not wait for its rollout.
    """
    edited = copy_of(job)
    start_evaluation(edited, now_ms)
    edited.spec_version += 1
    edited.rollout.is_skipped = False
    edited.ClearField("global_nodes")
    start_waiting(edited, now_ms, accepts_stable=accepts_stable)
    return edited


def _with_changed_container(container: Service, spec: ServiceSpec) -> Service:
    edited = copy_of(container)
    edited.spec.CopyFrom(spec)
    if spec.task.force_update != container.spec.task.force_update:  # it is started again
        edited.spec_version += 1
    return edited


def _with_changed_job(edited: Service, job: Service, now_ms: int) -> Service:
    """Starts a run of a changed job. A scheduled job only checks its dependencies, and runs when it is next due."""
    if edited.revision != job.revision:
        forget_update(edited)  # An earlier rollback says nothing about this revision.
    if not is_scheduled(edited):
        edited = with_new_run(edited, now_ms)
        edited.job_status.CopyFrom(JobStatus(iteration=job.job_status.iteration))
        edited.job_status.last_execution_unix_ms = job.job_status.last_execution_unix_ms
    elif has_fallback(edited):
        start_evaluation(edited, now_ms)
        start_waiting(edited, now_ms)
    elif is_waiting(edited):
        start_waiting(edited, now_ms)  # the dependencies may have changed
    if edited.spec.schedule != job.spec.schedule and edited.job_status.next_due_unix_ms > now_ms:
        edited.job_status.next_due_unix_ms = 0  # a due time in the past stays, and gets its run
    return edited


def _set_spec_version(edited: Service, service: Service) -> None:
    """Gives `edited` a new spec version if it needs new tasks. The updater replaces tasks of any other version."""
    previous = service.previous
    edited.highest_spec_version = max(service.spec_version, previous.spec_version, service.highest_spec_version)
    if not effects.needs_new_tasks(service.spec, edited.spec):
        return
    # After a skipped run, the abandoned task is still the last of its slot, and would be mistaken for the new attempt.
    may_reuse_number = service.HasField("previous") and not service.rollout.is_skipped
    if may_reuse_number and not effects.needs_new_tasks(previous.spec, edited.spec):
        edited.spec_version = previous.spec_version  # slots that still run that revision keep their tasks
    else:
        edited.highest_spec_version += 1
        edited.spec_version = edited.highest_spec_version


def _with_rollout(edited: Service, service: Service, now_ms: int, *, is_rollback: bool) -> Service:
    """Starts, resumes, promotes or forgets the rollout, as the change from `service` to `edited` requires."""
    old, new = service.spec, edited.spec
    if new.mode != old.mode:
        start_evaluation_after_scaling(edited, now_ms)
    if effects.needs_new_tasks(old, new) or EFFECT_MOVES in effects.lasting_effects(old, new):
        start_evaluation(edited, now_ms)
        start_update(edited, "update in progress", now_ms, _first_stage(edited, service, is_rollback=is_rollback))
    elif is_paused_by_failure(service):
        # Scaling and label changes leave the update paused. Repeating the spec or changing update settings retries it.
        if new == old or not _RETRY_SETTINGS.isdisjoint(effects.changes(old, new)):
            edited, _ = with_update_resumed(edited, now_ms)
    elif _outdates_update_status(service, new):
        forget_update(edited)
    if has_canary(edited) and (is_rollback or not new.HasField("canary")):
        return with_canary_promoted(edited, now_ms)
    return edited


def _outdates_update_status(service: Service, new: ServiceSpec) -> bool:
    """Returns whether a change that replaces no task clears the record of the last update, as it does in Swarm."""
    old = service.spec
    if new == old or has_unfinished_update(service) or is_waiting(service):
        return False
    if service.rollout.is_skipped:
        return False  # The record of a migration's rollback holds back its waiting dependants.
    if update_state(service) == UpdateState.UPDATE_STATE_COMPLETED and effects.changes(old, new).keys() == {
        "endpoint.routes"
    }:
        # If only passwords or certificates change, keep the record: the update may still explain failing requests.
        return _route_targets(old) != _route_targets(new)
    return True


def _route_targets(spec: ServiceSpec) -> set[tuple[int, int]]:
    return {(route.port, route.protocol) for route in spec.endpoint.routes}


def _without_canary_restarts(spec: ServiceSpec, service: Service) -> ServiceSpec:
    """Returns `spec` with the stable revision's restart counter, if `spec` returns to that revision from canaries.

    Otherwise, an earlier restart of the canaries would make the return replace the stable tasks as well.
    """
    if has_canary(service) and effects.is_same_task_spec(service.previous.spec, spec):
        spec = copy_spec(spec)
        spec.task.force_update = service.previous.spec.task.force_update
    return spec


def _first_stage(edited: Service, service: Service, *, is_rollback: bool) -> CanaryStage.ValueType:
    """Returns the canary stage in which the update from `service` to `edited` begins.

    Only an update to a different task spec than the stable one has canaries. A restart or new limits need none.
    """

    def differs(other: ServiceSpec) -> bool:
        """Returns whether the new spec needs more than a restart or new limits."""
        restarted = copy_spec(other)
        restarted.task.force_update = spec.task.force_update
        return effects.needs_new_tasks(restarted, spec) and not effects.only_limits_differ(restarted, spec)

    spec = edited.spec
    if has_canary(service) and edited.spec_version == service.previous.spec_version:
        return CanaryStage.CANARY_STAGE_WITHDRAWN
    if is_rollback or not spec.HasField("canary") or not has_fallback(edited):
        return CanaryStage.CANARY_STAGE_NONE
    if not differs(edited.previous.spec):
        return CanaryStage.CANARY_STAGE_NONE
    is_stopped = spec.mode.HasField("replicated") and not spec.mode.replicated.replicas
    stops = has_canary(service) or (not is_stopped and differs(service.spec))
    return CanaryStage.CANARY_STAGE_STARTING if stops else CanaryStage.CANARY_STAGE_NONE


def with_replicas(service: Service, replicas: int, now_ms: int) -> Service:
    """Returns a copy of a replicated service with a new number of replicas, or of a job with that many completions.

    The count applies to both revisions, so a rollback of the service keeps it.
    """
    edited = copy_of(service)
    if is_job(service):
        edited.spec.mode.replicated_job.total_completions = replicas
        return with_new_spec(service, edited.spec, now_ms)
    edited.idle_since_unix_ms = 0
    if replicas != service.spec.mode.replicated.replicas:
        edited.spec.mode.replicated.replicas = replicas
        edited.scaled = True
        edited.rollout.is_skipped = False
        start_evaluation_after_scaling(edited, now_ms)
        if edited.HasField("previous"):
            edited.previous.spec.mode.CopyFrom(edited.spec.mode)
    return edited

"""Updates, scales, restarts and rolls back services, and runs jobs, inside a transaction.

Real writes and their dry runs (plans) share this code.
"""

from orch_manager.admission.access_rules import declare_access_rules
from orch_manager.admission.autoscale import check_count
from orch_manager.admission.quotas import check_quotas
from orch_manager.admission.routes import RequestContext
from orch_manager.admission.services import ServiceWrite, admit_services, normalized_to_stored
from orch_manager.authorization.lookup import resolve
from orch_manager.control_loops.orchestrator import job_schedules, jobs
from orch_manager.objects.checks import check_spec, check_version
from orch_manager.objects.references import check_not_removed
from orch_manager.releases.changes import with_new_run, with_new_spec, with_replicas
from orch_manager.releases.completed_work import NOT_RUN, runs_once, skip_run
from orch_manager.releases.dependencies import keep_stalled_wait
from orch_manager.releases.kept_access_rules import keep_access_rules, kept_access_rule_warnings
from orch_manager.releases.migrations import running_migrations, wait_for_migrations
from orch_manager.releases.pod_revisions import Member, number_pods, rollbacks_of_mates
from orch_manager.releases.pods import added_sidecars, as_given_up, is_given_up
from orch_manager.releases.rollback import note_requested_rollback, rollback_spec
from orch_manager.scheduling.data_safety.writes import data_warnings
from orch_manager.stacks.membership import StackMembership
from orch_manager.state.containers import update_tasks
from orch_manager.state.objects import copy_spec, missing_references
from orch_manager.state.pods import pod_services
from orch_manager.state.queries import name_of
from orch_manager.store.schema import StoreObject, copy_of
from orch_manager.store.transaction import Transaction
from orch_model.job_runs import active_run
from orch_model.services.modes import (
    is_global,
    is_job,
    is_scheduled,
    is_standalone,
    is_stopped,
    is_suspended,
    start_command,
)
from orch_model.services.pods import is_pod_release
from orch_model.services.update_verbs import UpdateVerb
from orch_proto.control_pb2 import ScaleServicesRequest
from orch_proto.objects_pb2 import Service, Stack, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import FailedPrecondition, InvalidArgument


def restart_or_rollback_spec(current: StoreObject, verb: UpdateVerb, what: str, *, force: bool) -> ServiceSpec:
    """Returns the spec that a restart or rollback gives a service. The current replica count is kept.

    Raises:
        InvalidArgument: `current` is not a service.
    """
    if not isinstance(current, Service):
        raise InvalidArgument(what, "only services can be restarted or rolled back")
    if verb is UpdateVerb.RESTART:
        spec = copy_spec(current.spec)
        spec.task.force_update += 1
        return spec
    return rollback_spec(current, what, force=force)


def write_spec(
    transaction: Transaction,
    service: Service,
    spec: ServiceSpec,
    what: str,
    *,
    membership: StackMembership,
    now_ms: int,
    rollback: bool,
    run_jobs: bool = False,
) -> tuple[Service, list[str]]:
    """Admits and writes a service's new spec, along with the resulting changes to the rest of its pod.

    Returns the updated service and any warnings. A rollback does not run a job or one-shot task again unless `run_jobs`
    is set.
    """
    if not rollback:
        spec = copy_spec(normalized_to_stored(spec, service))
        # Use the stored pod revision, because another member of the pod may have changed during the request.
        spec.task.pod_revision = service.spec.task.pod_revision
    mates = rollbacks_of_mates(transaction, service, what) if rollback else []
    members = [Member(spec, service), *mates]
    about_access: list[str] = []
    for new, current in members:
        if rollback:
            about_access += _keep_access_rules(transaction, current or service, new)
            _check_references_exist(transaction, service, new, what)
        check_not_removed(transaction, new, current or service, what)
    # A sidecar that was added with the pod's abandoned revision has no revision to roll back to, so it is given up.
    given_up = added_sidecars(transaction, service) if rollback and is_pod_release(service) else []
    context = RequestContext(now_ms, service.team, is_rollback=rollback, pruned=[*map(name_of, given_up)])
    warnings = admit_services(transaction, [ServiceWrite(*member) for member in members], what, context)
    members += number_pods(transaction, members, context.pruned)
    is_done = rollback and runs_once(spec, service)
    # Force new tasks, because a completed task of the restored revision may still occupy its slot.
    if is_done and run_jobs:
        spec.task.force_update = max(spec.task.force_update, service.spec.task.force_update) + 1
    written = [with_new_spec(current, new, now_ms, is_rollback=rollback) for new, current in members if current]
    edited = written[0]
    if is_given_up(transaction, service):
        edited.is_pending_removal = False  # Updating a sidecar that was given up gives it another attempt.
    if is_done and not run_jobs:
        skip_run(edited, now_ms)
        warnings.append(f"{name_of(service)} is {NOT_RUN}")
    membership.assign(transaction, edited, what)
    check_quotas(transaction, written, what)
    keep_stalled_wait(edited, service)
    found = []
    if spec.task.force_update > service.spec.task.force_update and not rollback:
        found += _note_restart(transaction, service, edited, now_ms)
    else:
        migrations = running_migrations(transaction, [service])
        wait_for_migrations(transaction, edited, migrations, now_ms, is_rollback=rollback)
    about_access += declare_access_rules(transaction, written, [] if rollback else [name_of(edited)], what)
    found += about_access + data_warnings(transaction, written)
    for each in written:
        if rollback and not is_scheduled(each):
            note_requested_rollback(each, now_ms)
        transaction.update(each)
    for sidecar in given_up:
        transaction.update(as_given_up(sidecar))
    if is_standalone(edited):
        update_tasks(transaction, edited)
    # For an update, `prepare_service` has already returned the warnings from admission.
    return edited, warnings + found if rollback else found


def _note_restart(transaction: Transaction, service: Service, edited: Service, now_ms: int) -> list[str]:
    """Starts a run in `edited` if it is a scheduled job, and returns a warning if the restart stops a migration.

    A restart does not wait for a migration, because it is a request to replace the running tasks.
    """
    if is_scheduled(edited) and not is_suspended(edited):
        job_schedules.start_run(edited, now_ms, "the job was restarted")
    if running_migrations(transaction, [service]):
        return [f"this restart stops the running migration {name_of(service)}, which may leave its work half done"]
    return []


def _keep_access_rules(transaction: Transaction, service: Service, restored: ServiceSpec) -> list[str]:
    earlier = copy_spec(restored)
    keep_access_rules(transaction, service, [restored])
    return kept_access_rule_warnings([earlier], [restored])


def _check_references_exist(transaction: Transaction, service: Service, restored: ServiceSpec, what: str) -> None:
    if missing := missing_references(transaction, restored):
        reason = f"its previous revision uses what has since been removed: {', '.join(missing)}"
        stack = transaction.get(Stack, service.stack_id)
        advice = f"roll back its stack: orch rollback {name_of(stack)}" if stack else "update it instead"
        raise FailedPrecondition(what, reason, advice)


def with_requested_run(transaction: Transaction, job: Service, author: str, now_ms: int, what: str) -> Service:
    """Returns a copy of a job in which a new run has been started, with the same spec. The caller stores it.

    Raises:
        FailedPrecondition: the service is not a job, is stopped, has no replicas, or has a run in progress.
    """
    name = job.spec.annotations.name
    if not is_job(job) or job.pending_delete:
        raise FailedPrecondition(what, "it is not a job", "`orch job ls` lists the jobs")
    if is_stopped(job):
        raise FailedPrecondition(what, "it is stopped", f"start it first: {start_command(job)}")
    if is_suspended(job):
        raise FailedPrecondition(what, "it has no replicas", f"scale it first: orch service scale {name}=1")
    if is_scheduled(job):
        is_running = bool(active_run(job))
    else:
        is_running = jobs.is_in_progress(job, transaction.find(Task, service_id=job.id))
    if is_running:
        advice = f"wait for it, or replace it: orch service restart {name}"
        raise FailedPrecondition(what, f"run {job.spec_version} has not ended", advice)
    admit_services(transaction, [ServiceWrite(copy_spec(job.spec), job)], what, RequestContext(now_ms, job.team))
    if not is_scheduled(job):
        return with_new_run(job, now_ms, accepts_stable=True)
    edited = copy_of(job)
    job_schedules.start_run(edited, now_ms, f"{author} started it")
    return edited


def write_scales(
    transaction: Transaction, request: ScaleServicesRequest, what: str, now_ms: int
) -> tuple[list[str], list[str]]:
    """Writes the requested replica counts in a transaction. Returns the services' IDs and any warnings."""
    scaled: dict[str, Service] = {}
    for scale in request.scales:
        found: Service = resolve(transaction, Service, scale.service)
        check_version(found, scale.version_index, what)
        if is_global(found):
            raise InvalidArgument(
                what,
                f"service {scale.service} is global: it runs one task on every eligible node",
                "use placement constraints to select the nodes",
            )
        edited = with_replicas(found, scale.replicas, now_ms)
        check_count(edited.spec, what)
        check_spec("service", edited.spec, what)
        if edited.spec.mode != found.spec.mode or found.pending_delete:
            admit_services(
                transaction, [ServiceWrite(edited.spec, found, is_scale=True)], what, RequestContext(now_ms, found.team)
            )
        scaled[found.id] = edited
    sidecars = [
        with_replicas(sidecar, main.spec.mode.replicated.replicas, now_ms)
        for main in scaled.values()
        for sidecar in pod_services(transaction, main)[1:]
        if sidecar.id not in scaled
    ]
    # The sidecars count against the quota too, although it is the orchestrator that scales them.
    check_quotas(transaction, [*scaled.values(), *sidecars], what)
    warnings = data_warnings(transaction, scaled.values())
    for edited in scaled.values():
        if edited != transaction.get(Service, edited.id):
            transaction.update(edited)
    return list(scaled), warnings

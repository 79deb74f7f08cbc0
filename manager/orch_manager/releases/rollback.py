"""Returns a service to its previous revision, manually or as the failure action of a rollout.

A rollback is a rollout with the settings of ``rollback_config``. It waits for no dependency, stops at no canary, and
keeps the replica count. Slots that still run the restored revision keep their tasks.
"""

from orch_manager.releases.completed_work import skip_run
from orch_manager.releases.kept_access_rules import keep_access_rules
from orch_manager.releases.revisions import return_to_stable
from orch_manager.releases.routes_and_ports import keep_routes_and_ports, restore_moving_targets
from orch_manager.state.containers import taken_ports
from orch_manager.state.objects import copy_spec
from orch_manager.state.routes import fit_restored_routes, note_last_route
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_model.enums import protocol_name
from orch_model.services import effects
from orch_model.services.modes import is_job, is_scheduled
from orch_model.services.pods import sidecar_target
from orch_model.services.releases import fails_requests
from orch_model.services.revisions import can_roll_back, has_fallback
from orch_model.services.rollout_status import start_evaluation
from orch_model.services.rollouts import complete_update, has_unfinished_update, set_wait, start_rollback
from orch_proto.objects_pb2 import ROLLOUT_PHASE_ROLLED_BACK, Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import FailedPrecondition


def rollback_spec(service: Service, what: str, *, force: bool) -> ServiceSpec:
    """Returns the spec that a manual rollback restores. The replica count is kept unless it is the only difference.

    Raises:
        FailedPrecondition: no earlier revision has succeeded, it was rolled back itself and `force` is not set, or
            the rollback would only scale the service to 0.
    """
    if not service.HasField("previous"):
        raise FailedPrecondition(what, "there is no previous specification to roll back to")
    advice = "deploy the revision that you want"
    if service.previous.phase == ROLLOUT_PHASE_ROLLED_BACK:
        if not force:
            reason = "it has been rolled back already, so another rollback would restore the abandoned revision"
            raise FailedPrecondition(what, reason, advice)
    elif not can_roll_back(service):
        raise FailedPrecondition(what, "its previous revision never succeeded", advice)
    spec = copy_spec(service.previous.spec)
    if effects.is_same_task_spec(spec, service.spec):
        spec.task.force_update = service.spec.task.force_update  # a restart cannot be undone
    spec.mode.CopyFrom(service.spec.mode)
    if spec == service.spec:
        spec.mode.CopyFrom(service.previous.spec.mode)
        if spec.mode.HasField("replicated") and not spec.mode.replicated.replicas:
            raise FailedPrecondition(what, "its previous revision had no replicas", "scale it to 0 if you want that")
    return spec


def note_requested_rollback(edited: Service, now_ms: int) -> None:
    """Turns the rollout of an editable service into a rollback. The service must already have its `rollback_spec`.

    A job has no rolling update, so its rollback completes at once. The record holds back the job's waiting dependants.
    """
    start_rollback(edited, "rollback requested", now_ms)
    if is_job(edited):
        complete_update(edited, "rollback completed", now_ms)


def note_restored_release(edited: Service, *, has_succeeded: bool) -> None:
    """Makes an editable service part of its stack's rollback.

    The abandoned revision stops being the stable one, so that no replacement task or automatic rollback brings it back.
    The restored revision becomes the stable one if the restored release had succeeded (`has_succeeded`).
    """
    if not is_scheduled(edited) or has_fallback(edited):  # a scheduled run still waits for its dependencies
        set_wait(edited, None)
    if has_fallback(edited) and has_succeeded:
        edited.stable_revision = edited.revision
    elif has_fallback(edited):
        edited.ClearField("stable_revision")
    if has_unfinished_update(edited):
        edited.rollout.update.restores_release = True


def with_automatic_rollback(reader: StoreReader, service: Service, message: str, now_ms: int) -> Service:
    """Returns a copy of a service that returns to its stable revision. `message` says why.

    An automatic rollback cannot be refused. If other services have taken some of the stable revision's routes or ports
    in the meantime, the rollback therefore leaves those out, and names them in its message.
    """
    edited = copy_of(service)
    return_to_stable(edited)
    edited.spec.CopyFrom(service.previous.spec)
    edited.spec.mode.CopyFrom(service.spec.mode)
    edited.spec_version = service.previous.spec_version
    keep_access_rules(reader, service, [edited.spec])
    if lost := fit_restored_routes(reader, service, edited.spec):
        message += f"; not routed again, because it now belongs to others: {', '.join(lost)}"
    if lost := _drop_taken_ports(reader, service, edited.spec):
        message += f"; not published again, because it now belongs to others: {', '.join(lost)}"
    edited.rollout.rolls_with_pod &= bool(sidecar_target(edited.spec.task))
    note_last_route(edited, service, now_ms)
    start_evaluation(edited, now_ms)
    edited.has_completed = False
    if service.previous.has_completed:  # an old migration must not run again on a newer database schema
        skip_run(edited, now_ms)
    if fails_requests(service):  # the figures explain the rollback
        edited.rollout.evaluation.figures.CopyFrom(service.rollout.evaluation.figures)
    start_rollback(edited, message, now_ms)
    edited.rollout.update.is_automatic_rollback = True
    keep_routes_and_ports(edited, service)
    restore_moving_targets(edited, service.previous.spec)
    return edited


def _drop_taken_ports(reader: StoreReader, service: Service, restored: ServiceSpec) -> list[str]:
    """Removes the ports that other services now publish from a restored spec, and returns their names."""
    ports = restored.endpoint.ports
    if not ports or ports == service.spec.endpoint.ports:
        return []
    taken = taken_ports(reader, service.stack_id, ports)
    lost = [index for index, port in enumerate(ports) if taken.owner_of(port, service.id)]
    names = [f"{ports[index].published_port}/{protocol_name(ports[index].protocol)}" for index in lost]
    for index in reversed(lost):
        del ports[index]
    return names

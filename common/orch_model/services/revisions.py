"""Reads the revisions of a service, without I/O. docs/decisions/0097-revisions.md describes the model.

A service stores two revisions: the *latest* in `Service.spec`, and the *previous* in `Service.previous`.
`Service.stable_revision` says which of them last succeeded. Until the latest revision has succeeded, it is called the
*new revision*.
"""

from orch_model.services import effects
from orch_model.services.modes import is_job
from orch_model.services.rollouts import forget_update, set_wait
from orch_proto.objects_pb2 import ROLLOUT_PHASE_SUCCEEDED, WAIT_REASON_DATA, Revision, Service, Task

#: A revision, or a service that represents its latest revision. Both types have `spec` and `spec_version`.
type AnyRevision = Service | Revision
_SETTING_PATHS = [path for path, effect in effects.EFFECTS.items() if effect in effects.SETTINGS]


def is_stable(service: Service) -> bool:
    """Returns whether a service's latest revision has succeeded, and so is its stable revision."""
    return service.HasField("stable_revision") and service.stable_revision == service.revision


def has_fallback(service: Service) -> bool:
    """Returns whether a service has an earlier stable revision to fall back on, as its latest has not succeeded."""
    return service.HasField("stable_revision") and service.stable_revision != service.revision


def can_roll_back(service: Service) -> bool:
    """Returns whether a service's previous revision had succeeded, so that a rollback may restore it."""
    return service.previous.phase == ROLLOUT_PHASE_SUCCEEDED


def is_waiting(service: Service) -> bool:
    """Returns whether a service's latest revision, or a job's run, is blocked, for example by a dependency."""
    return service.rollout.HasField("wait")


def waits_for_data(service: Service) -> bool:
    """Returns whether a service's latest revision cannot start until a volume has moved to another node.

    The previous revision keeps serving meanwhile, even during a rollback.
    """
    return service.rollout.wait.reason == WAIT_REASON_DATA


def belongs_to(task: Task, revision: AnyRevision) -> bool:
    """Returns whether a task runs a given revision: it has the revision's `spec_version` and its placement.

    After a change of placement alone, an existing task belongs to the new revision once the rollout has let it stay on
    its node.
    """
    return task.spec_version == revision.spec_version and task.spec.placement == revision.spec.task.placement


def without_new_revision(service: Service) -> Service:
    """Returns a copy of a service as it would be if its latest revision had not been deployed.

    The copy has the previous revision's spec, combined with the current values of the settings that apply without a
    rollout.
    """
    view = Service()
    view.CopyFrom(service)
    view.spec.CopyFrom(service.previous.spec)
    for path in _SETTING_PATHS:
        effects.copy_field(service.spec, view.spec, path)
    view.revision = service.previous.number
    if not is_job(service):  # a job's `spec_version` counts its runs, so it stays
        view.spec_version = service.previous.spec_version
    effects.copy_field(service.previous, view.rollout, "listening")
    view.ClearField("previous")
    forget_update(view)
    set_wait(view, None)
    return view

"""Reads the revisions of a service. No I/O. docs/decisions/0097-revisions.md has the model.

A service keeps two: the *latest* in `Service.spec`, and the *previous* one. `Service.stable_revision` says which of
them has last succeeded. Until that is the latest one, the latest one is called the *new revision*.
"""

from __future__ import annotations

from orch_model.services import effects
from orch_model.services.modes import is_job
from orch_proto.objects_pb2 import ROLLOUT_PHASE_SUCCEEDED, WAIT_REASON_DATA, Revision, Service, Task

#: A service stands for its latest revision. Both types have `spec` and `spec_version`.
AnyRevision = Service | Revision
_SETTING_PATHS = [path for path, effect in effects.EFFECTS.items() if effect in effects.SETTINGS]


def is_stable(service: Service) -> bool:
    """Returns whether the latest revision has succeeded."""
    return service.HasField("stable_revision") and service.stable_revision == service.revision


def has_fallback(service: Service) -> bool:
    """Returns whether the latest revision has yet to succeed, and the previous one is the stable one."""
    return service.HasField("stable_revision") and service.stable_revision != service.revision


def can_roll_back(service: Service) -> bool:
    """Returns whether a rollback may restore the previous revision."""
    return service.previous.phase == ROLLOUT_PHASE_SUCCEEDED


def is_waiting(service: Service) -> bool:
    """Returns whether the latest revision, or the run of a job, may not start yet."""
    return service.HasField("wait")


def waits_for_data(service: Service) -> bool:
    """Returns whether the latest revision waits for a volume to move. Even in a rollback, the previous one serves."""
    return service.wait.reason == WAIT_REASON_DATA


def belongs_to(task: Task, revision: AnyRevision) -> bool:
    """Returns whether a task runs a revision. After a change of placement, it does once the rollout has let it stay."""
    return task.spec_version == revision.spec_version and task.spec.placement == revision.spec.task.placement


def without_new_revision(service: Service) -> Service:
    """Returns a service as if its latest revision had not been deployed: the previous one with the present settings."""
    view = Service()
    view.CopyFrom(service)
    view.spec.CopyFrom(service.previous.spec)
    for path in _SETTING_PATHS:
        effects.copy_field(service.spec, view.spec, path)
    view.revision = service.previous.number
    if not is_job(service):  # whose `spec_version` counts its runs
        view.spec_version = service.previous.spec_version
    for name in ("previous", "update_status", "wait"):
        view.ClearField(name)
    return view

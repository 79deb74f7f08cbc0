"""From schema 1 to 2: gives each service numbered revisions in place of its previous spec and two flags."""

from collections.abc import Sequence
from typing import Final

from orch_manager.store.tables import State
from orch_manager.upgrade.steps.old_fields_pb2 import OldService
from orch_manager.upgrade.steps.shared import editing, is_job, is_same_program, view
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import ROLLOUT_PHASE_SUCCEEDED, ROLLOUT_PHASE_SUPERSEDED, Service, Task

_WITH_DATA: Final = (types.MOUNT_TYPE_VOLUME, types.MOUNT_TYPE_BIND)


def derive_revisions(service: Service) -> None:
    """Sets the fields of schema 2 that the fields of schema 1 imply. Those stay, because later records build on them.

    0.2.0 did this whenever it loaded a service of schema 1. The records of its own migration are differences to the
    result, so a log that contains them replays correctly only if this function does exactly the same.
    """
    with editing(OldService, service) as old:
        old.ClearField("evaluation")
        old.ClearField("wait")
        if old.waits_for:
            old.wait.message, old.wait.since_unix_ms = old.waits_for, old.waits_since_unix_ms
    service.ClearField("stable_revision")
    service.ClearField("previous")
    service.revision = 1
    if old.HasField("previous_spec"):
        service.revision = 2
        service.previous.number = 1
        service.previous.spec.CopyFrom(old.previous_spec)
        service.previous.spec_version = old.previous_spec_version
        service.previous.phase = ROLLOUT_PHASE_SUPERSEDED if old.previous_never_ran else ROLLOUT_PHASE_SUCCEEDED
    if old.has_run:
        service.stable_revision = service.revision
    elif _has_earlier_program(service, old) and not _may_have_only_waited(service, old):
        service.stable_revision = service.previous.number


def complete_revisions(state: State) -> None:
    """Adds what `derive_revisions` cannot tell from a service alone, and what schema 1 kept only in messages."""
    for service in state.all(Service):
        with editing(OldService, service) as old:
            noun, _, user = old.update_status.message.partition(" paused by ")
            if noun in ("update", "rollback") and user:
                old.update_status.paused_by = user
            if old.HasField("wait"):
                old.wait.message = "waits for its dependencies"
                old.wait.accepts_stable = service.spec.HasField("schedule")
        tasks = state.find(Task, service_id=service.id)
        if _may_have_only_waited(service, old):
            if tasks or service.previous.spec.idle_after_ms:
                service.stable_revision = service.previous.number
            else:
                service.previous.phase = ROLLOUT_PHASE_SUPERSEDED
        if _takes_over_volumes(service):
            service.previous.lost_slots[:] = _updated_slots(service, tasks)


def _has_earlier_program(service: Service, old: OldService) -> bool:
    has_target = old.HasField("previous_spec") and not old.previous_never_ran
    return has_target and not old.has_run and not is_same_program(old.previous_spec, service.spec)


def _may_have_only_waited(service: Service, old: OldService) -> bool:
    """Returns whether only its tasks can tell if a waiting service has a stable revision.

    0.1.0 assumed that a first spec had run, even if that spec was still waiting for a migration when it was replaced.
    """
    is_first_dependent = old.previous_spec_version == 1 and bool(old.previous_spec.depends_on) and not is_job(service)
    return bool(old.waits_for) and is_first_dependent and _has_earlier_program(service, old)


def _takes_over_volumes(service: Service) -> bool:
    """Returns whether the tasks of an unproven revision write to the data of the stable one."""
    has_fallback = service.HasField("stable_revision") and service.stable_revision != service.revision
    if not has_fallback or service.spec_version == service.previous.spec_version or is_job(service):
        return False
    if service.spec.update.order == types.UPDATE_ORDER_START_FIRST:
        return False  # The user lets both revisions use the same files.
    mounts = [mount for mount in service.spec.task.container.mounts if mount.type in _WITH_DATA and not mount.read_only]
    if view(OldService, service).update_status.canary in (types.CANARY_STAGE_STARTING, types.CANARY_STAGE_WAITING):
        # A canary may share a bind mount or a network volume with the stable task of its slot.
        mounts = [each for each in mounts if each.type == types.MOUNT_TYPE_VOLUME and not each.volume.driver.options]
    return any(mount.source and not mount.source.endswith(".sock") for mount in mounts)


def _updated_slots(service: Service, tasks: Sequence[Task]) -> list[str]:
    """Returns the sorted slots whose newest task belongs to the latest revision."""
    oldest_first = sorted(tasks, key=lambda task: task.meta.created_at_unix_ms)
    newest = {str(task.slot or task.node_id): task for task in oldest_first}
    return sorted(slot for slot, task in newest.items() if task.spec_version > service.previous.spec_version)

"""Decides whether a slot's next task runs the stable revision or the new one. No I/O.

Scaling, waking from zero, restarts and drains only decide which slots need a task. They all ask this module for the
revision, so none of them spreads a new revision to slots that its rollout has not reached.

- While the new revision waits for a dependency, every slot gets the stable revision.
- While the rollout is paused or at the canary stage, the slots that it has not reached get the stable revision.
- In a running rollout, those slots get the stable revision only until the first batch has passed (see `first_batch`).
- A slot is *lost* to the stable revision once the new revision has mounted its volume, because the new revision may
  have converted the files. Only a rollback returns such a slot.
- If the rollout began with `orch stack start`, every slot gets the new revision (see `stops`).
"""

from bisect import bisect_left, insort
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from orch_manager.state import task_states
from orch_model.services.canary import canary_count, exclusive_volume, has_canary
from orch_model.services.exclusive_resources import written_sources
from orch_model.services.modes import Slot, is_job
from orch_model.services.pods import keeps_sidecar_target
from orch_model.services.releases import has_new_revision
from orch_model.services.restart import EXIT_STATES
from orch_model.services.revisions import (
    AnyRevision,
    belongs_to,
    has_fallback,
    is_stable,
    is_waiting,
    waits_for_data,
    without_new_revision,
)
from orch_model.services.rollout_status import MAY_COMPLETE
from orch_model.services.rollouts import update_state
from orch_model.services.vacancies import is_unplaced
from orch_proto.objects_pb2 import WAIT_REASON_START, Service, Task
from orch_proto.types_pb2 import (
    RESTART_CONDITION_NONE,
    UPDATE_ORDER_START_FIRST,
    UPDATE_STATE_PAUSED,
)


@dataclass(frozen=True, slots=True)
class Reach:
    """Describes which slots the rollout of a new revision has reached."""

    #: The service's tasks, including finished ones.
    tasks: Mapping[Slot, Sequence[Task]]
    #: The slots that run the new revision while its rollout is paused or at the canary stage. Otherwise None.
    new_revision_slots: set[Slot] | None
    #: Whether the stable revision can get tasks, and no replica of the new revision has passed (see `first_batch`).
    is_in_first_batch: bool


def revision_for(slot: Slot, service: Service, reach: Reach) -> AnyRevision | None:
    """Returns the revision of a slot's next task: `service` for the latest, `service.previous`, or None for no task."""
    if service.rollout.wait.reason == WAIT_REASON_START and not any(
        map(task_states.should_run, reach.tasks.get(slot, ()))
    ):
        return None
    if is_waiting(service):
        return _revision_while_waiting(slot, service, reach.tasks.get(slot, ()))
    if reach.new_revision_slots is not None:
        return service if slot in reach.new_revision_slots else service.previous
    if reach.is_in_first_batch and _is_still_stable(slot, service, reach):
        return service.previous
    return service


def serving_service(service: Service) -> Service:
    """Returns the service as it currently serves, which leaves out a new revision that is still waiting."""
    return without_new_revision(service) if _previous_serves(service) else service


def is_paused_or_at_canaries(service: Service) -> bool:
    """Returns whether a rollout is paused or at the canary stage, with the stable revision in the remaining slots."""
    must_not_spread = has_canary(service) or update_state(service) == UPDATE_STATE_PAUSED
    return must_not_spread and shares_slots(service)


def shares_slots(service: Service) -> bool:
    """Returns whether both the stable revision and a new revision can get tasks."""
    return has_new_revision(service) and not is_waiting(service) and keeps_sidecar_target(service)


def new_revision_slots(service: Service, tasks: Mapping[Slot, Sequence[Task]], replicas: int) -> set[Slot]:
    """Returns the slots that run the new revision while its rollout is paused or at the canary stage.

    A paused rollout keeps the slots that it has reached. At the canary stage, further slots are chosen from the keys of
    `tasks` until there are enough canaries.
    """
    lost = [slot for slot in sorted(tasks) if is_lost(slot, service)]
    reached, others = [], []
    for slot in sorted(tasks.keys() - lost):
        if _has_reached(service, tasks[slot]):
            reached.append(slot)
        else:
            others.append(slot)
    if update_state(service) == UPDATE_STATE_PAUSED:
        return {*lost, *reached}
    others.sort(key=lambda slot: _canary_order(service, tasks[slot]))
    ranked = [*lost, *reached, *others]
    canaries, _ = canary_count(service, replicas)
    return set(ranked[: max(canaries, len(lost))])


def _canary_order(service: Service, tasks: Sequence[Task]) -> tuple[bool, bool, bool]:
    """Returns the sort key with which slots are chosen for canaries.

    The canaries of an abandoned revision come first. Then come the slots that are not serving, because replacing their
    tasks costs no capacity.
    """
    live = [task for task in tasks if task_states.should_run(task)]
    runs_stable = all(task.spec_version == service.previous.spec_version for task in live)
    lacks_node = all(map(is_unplaced, live))  # a canary would never start there
    serves = any(map(task_states.is_serving, live))
    return runs_stable, lacks_node, serves


def is_lost(slot: Slot, service: Service) -> bool:
    """Returns whether a new revision has taken over a slot's volumes, so that the stable revision must not return."""
    lost = service.previous.lost_slots
    index = bisect_left(lost, str(slot))
    return index < len(lost) and lost[index] == str(slot)


def note_lost(slot: Slot, edited: Service) -> None:
    """Records in `edited` that the new revision has taken over a slot's volumes. The list is sorted for lookups."""
    insort(edited.previous.lost_slots, str(slot))


def takes_volumes(slot: Slot, service: Service) -> bool:
    """Returns whether a new task of the latest revision would take a slot's volumes from the stable revision."""
    is_new_task_spec = has_fallback(service) and service.spec_version != service.previous.spec_version
    if not is_new_task_spec or is_job(service):
        return False
    if service.spec.update.order == UPDATE_ORDER_START_FIRST:
        return False  # the user lets both revisions use the same files
    # A canary may share a bind mount or a network volume with the stable task of its slot.
    is_writer = exclusive_volume(service.spec) if has_canary(service) else written_sources(service.spec.task.container)
    return bool(is_writer) and not is_lost(slot, service)


def is_recent(task: Task, service: Service) -> bool:
    """Returns whether a task is still active, or has ended since the current update began.

    Older tasks belong to earlier rollouts, which may have had the same revision.
    """
    is_over = task_states.is_stopped(task) and not task_states.should_run(task)
    return not is_over or task.status.timestamp_unix_ms >= service.rollout.update.started_at_unix_ms


def _previous_serves(service: Service) -> bool:
    is_blocked = waits_for_data(service) or (is_waiting(service) and not is_stable(service))
    return is_blocked and service.HasField("previous") and keeps_sidecar_target(service)


def _revision_while_waiting(slot: Slot, service: Service, tasks: Sequence[Task]) -> AnyRevision | None:
    revision: AnyRevision = service.previous if _previous_serves(service) else service
    if revision is not service and is_lost(slot, service):
        return None
    last = task_states.newest(tasks)
    if last is not None and last.spec_version != revision.spec_version and _has_run_once(last):
        return None  # A migration must neither start early nor run its earlier revision again.
    if any(map(task_states.should_run, tasks)):
        return revision
    # Only a revision that has succeeded may start in further slots.
    is_fallback = has_fallback(service) and revision is not service
    return revision if is_stable(service) or is_fallback else None


def _has_run_once(task: Task) -> bool:
    has_ended = task.status.state in EXIT_STATES and task.desired_state <= task_states.SHUTDOWN
    is_final = task.spec.restart.condition == RESTART_CONDITION_NONE or task.status.state == task_states.COMPLETE
    return has_ended and is_final and task.spec.restart.condition in MAY_COMPLETE


def _has_reached(service: Service, tasks: Sequence[Task]) -> bool:
    """Returns whether the new revision has a live task in a slot, or the slot's last task was of that revision."""
    if live := [task for task in tasks if task_states.should_run(task)]:
        return any(belongs_to(task, service) for task in live)
    last = task_states.newest(tasks)
    if last is None or last.desired_state != task_states.SHUTDOWN:
        return False
    stable = (task for task in tasks if belongs_to(task, service.previous))
    if service.spec.update.order == UPDATE_ORDER_START_FIRST and any(_has_outlived(task, last) for task in stable):
        return False
    return belongs_to(last, service) and is_recent(last, service)


def _has_outlived(old: Task, new: Task) -> bool:
    """Returns whether a new task was stopped before the old one, as it is when it fails before taking over."""
    return new.status.state == task_states.SHUTDOWN and old.meta.updated_at_unix_ms > new.meta.updated_at_unix_ms


def _is_still_stable(slot: Slot, service: Service, reach: Reach) -> bool:
    """Returns whether a slot belongs to the stable revision, because the rollout has not reached the slot yet."""
    tasks = [task for task in reach.tasks.get(slot, ()) if task.desired_state < task_states.REMOVE]
    if is_lost(slot, service) or service.previous.stays_stopped:
        return False
    if tasks:
        live = [task for task in tasks if task_states.should_run(task)]
        return bool(live) and all(belongs_to(task, service.previous) for task in live)
    # The new revision gets the slots that the release adds, and all slots of a service that has no tasks.
    if isinstance(slot, str) or slot > service.previous.spec.mode.replicated.replicas:
        return False
    others = (task for own in reach.tasks.values() for task in own if task_states.should_run(task))
    return bool(service.previous.spec.idle_after_ms) or any(belongs_to(task, service.previous) for task in others)

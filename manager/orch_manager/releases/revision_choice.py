"""Decides which revision a slot gets. Scaling, waking, healing and draining only decide which slots need a task.

- While a new revision waits for a dependency, the stable revision has all slots.
- At the canary stage and in a pause, it has those that the new revision has not reached.
- During a rollout, it keeps those until a task of the new revision has passed. New tasks then get the new revision.
- With start-first, an old task serves beside the new one until then. If the rollout fails first, the new one stops.
- It never returns to a slot whose volume a new revision has taken over, which may have converted the files.
- A rollout that begins with `orch stack start` gives the new revision all slots (see `stops`).
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from orch_manager.state import task_states
from orch_model.services.canary import canary_count, exclusive_volume, has_canary, written_sources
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
    """How far a new revision has come."""

    #: The service's tasks, including finished ones.
    tasks: Mapping[Slot, Sequence[Task]]
    #: While the rollout `is_paused_or_at_canaries`, the slots that the new revision has. Otherwise None.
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
    """Returns a service without its new revision while that waits, and otherwise as it is."""
    return without_new_revision(service) if _previous_serves(service) else service


def is_paused_or_at_canaries(service: Service) -> bool:
    """Returns whether a rollout has begun but must not spread, and the stable revision has the other slots."""
    must_not_spread = has_canary(service) or update_state(service) == UPDATE_STATE_PAUSED
    return must_not_spread and shares_slots(service)


def shares_slots(service: Service) -> bool:
    """Returns whether both the stable revision and a new revision can get tasks."""
    return has_new_revision(service) and not is_waiting(service) and keeps_sidecar_target(service)


def new_revision_slots(service: Service, tasks: Mapping[Slot, Sequence[Task]], replicas: int) -> set[Slot]:
    """Returns the slots of a new revision whose rollout `is_paused_or_at_canaries`.

    `tasks` has every slot that may be chosen.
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
    """Puts the canaries of an abandoned revision first, and then the slots that have the least to lose."""
    live = [task for task in tasks if task_states.should_run(task)]
    runs_stable = all(task.spec_version == service.previous.spec_version for task in live)
    lacks_node = all(map(is_unplaced, live))  # a canary would never start there
    serves = any(map(task_states.is_serving, live))
    return runs_stable, lacks_node, serves


def is_lost(slot: Slot, service: Service) -> bool:
    """Returns whether a new revision has taken over the data of a slot."""
    lost = service.previous.lost_slots
    index = bisect_left(lost, str(slot))
    return index < len(lost) and lost[index] == str(slot)


def note_lost(slot: Slot, edited: Service) -> None:
    """Makes a slot of an editable service one that `is_lost`. The list is sorted, since every slot is looked up."""
    insort(edited.previous.lost_slots, str(slot))


def takes_volumes(slot: Slot, service: Service) -> bool:
    """Returns whether a new task of the latest revision makes a slot one that `is_lost`."""
    is_new_task_spec = has_fallback(service) and service.spec_version != service.previous.spec_version
    if not is_new_task_spec or is_job(service):
        return False
    if service.spec.update.order == UPDATE_ORDER_START_FIRST:
        return False  # the user lets both revisions use the same files
    # A canary may share a bind mount or a network volume with the stable task of its slot.
    is_writer = exclusive_volume(service.spec) if has_canary(service) else written_sources(service.spec)
    return bool(is_writer) and not is_lost(slot, service)


def is_recent(task: Task, service: Service) -> bool:
    """Returns False for the history of earlier rollouts, which may have had the same revision."""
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
        return None  # such as a migration, which must neither start early nor go back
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
    """Returns whether the new revision has a live task in a slot, or had the last one."""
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
    """Returns whether a slot is one of the stable revision's, and the rollout has yet to begin with it."""
    tasks = [task for task in reach.tasks.get(slot, ()) if task.desired_state < task_states.REMOVE]
    if is_lost(slot, service) or service.previous.stays_stopped:
        return False
    if tasks:
        live = [task for task in tasks if task_states.should_run(task)]
        return bool(live) and all(belongs_to(task, service.previous) for task in live)
    # The slots that the release itself adds are the new revision's, and so are those of a service without tasks.
    if isinstance(slot, str) or slot > service.previous.spec.mode.replicated.replicas:
        return False
    others = (task for own in reach.tasks.values() for task in own if task_states.should_run(task))
    return bool(service.previous.spec.idle_after_ms) or any(belongs_to(task, service.previous) for task in others)

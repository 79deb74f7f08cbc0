"""Measures how far a rolling update has come: each slot is outdated, in flight or settled, and may have failed.

The measurement uses only the tasks and the update status. `rolling_update` acts on the result, and `slot_table`
explains the terms.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import filterfalse

from orch_manager.control_loops.orchestrator.decisions import (
    Decisions,
    ServiceContext,
)
from orch_manager.control_loops.orchestrator.slot_table import Slots
from orch_manager.state import task_states
from orch_manager.state.volumes.copies import stays_with_volumes
from orch_model.services.canary import awaits_promotion, has_canary
from orch_model.services.modes import Slot, monitor_ms, progress_deadline_ms, slot_of
from orch_model.services.readiness import overdue_failure_ms
from orch_model.services.releases import has_new_revision
from orch_model.services.revisions import belongs_to
from orch_model.services.slot_health import SlotClass, SlotCriteria, classify_slot, has_crashed
from orch_model.services.vacancies import is_unplaced
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import HealthState, UpdateConfig


@dataclass(slots=True)
class UpdateProgress:
    """The slots of an update, grouped by progress."""

    #: When the first batch will have passed, in Unix milliseconds. No running slot settles before then.
    first_batch_end_ms: int
    #: Slots whose update has not begun.
    outdated: list[Slot] = field(default_factory=list)
    #: Slots that count against ``parallelism``: their new task is starting, or the wait after it has not ended.
    in_flight: list[Slot] = field(default_factory=list)
    #: Slots that the update is done with.
    settled: list[Slot] = field(default_factory=list)
    #: Slots that count against ``max_failure_ratio``. They may be in flight or settled too.
    failed: list[Slot] = field(default_factory=list)
    #: The slots of a global service whose node is unreachable and still has an old task.
    away: list[Slot] = field(default_factory=list)
    #: When the most recent slot came up, in Unix milliseconds, or 0 if none has yet.
    last_up_ms: int = 0


def _failed_in_update(task: Task, config: UpdateConfig, service: Service) -> bool:
    """Returns whether a task of the new revision has crashed in a way that counts as a failure of the update.

    A crash counts if the task is a canary, never came up, or crashed within the update's `monitor` period or `delay`.
    """
    started_ms = service.rollout.update.started_at_unix_ms
    if not has_crashed(task) or task.status.timestamp_unix_ms < started_ms:
        return False
    if has_canary(service):
        return True
    up_ms = task.running_since_unix_ms
    if not up_ms and task.status.health.state == HealthState.HEALTH_STATE_NONE and not task.status.closed_ports:
        # With nothing to wait for, a task can exit before its RUNNING status is ever reported.
        up_ms = task.status.container.started_at_unix_ms
    if not up_ms:
        return True  # The task never came up.
    return task.status.timestamp_unix_ms - up_ms <= max(monitor_ms(config), config.delay_ms)


def _was_failing_when_lost(task: Task, context: ServiceContext) -> bool:
    """Returns whether a task with local volumes was failing its first health checks when its node went down.

    Its slot is down until the volumes have failed over. A second attempt on the standby would prolong that outage.
    """
    was_failing = not task.running_since_unix_ms and task.status.health.failing_streak > 0
    has_data = task.anonymous_volumes or stays_with_volumes(task.spec)
    if not was_failing or not has_data or task_states.should_run(task):
        return False
    is_recent = task.meta.created_at_unix_ms >= context.service.rollout.update.started_at_unix_ms
    return is_recent and not task_states.node_is_up(context.nodes.get(task.node_id))


def up_since_ms(task: Task) -> int:
    """Returns when a running task came up, in Unix milliseconds. The update's `delay` counts from this time."""
    return max(task.status.timestamp_unix_ms, task.status.container.started_at_unix_ms)


def _first_batch_end_ms(slots: Slots) -> int:
    """Returns when the update's first batch ends, in Unix milliseconds, or 0 if there is nothing to wait for.

    No further batch begins before then, so that an early crash leaves the other replicas running.
    """
    context = slots.context
    if context.resting_done or has_canary(context.service):
        return 0
    return slots.first_batch(filterfalse(slots.is_outdated, context.tasks)).end_ms()


def count_unplaced_before(slots: Slots, outdated: Iterable[Slot]) -> int:
    """Counts the slots whose task cannot be scheduled for reasons that have nothing to do with the update.

    The update does not wait for that many slots. They are outdated slots, newly added slots, slots whose old task was
    down anyway, and slots whose node was lost or drained meanwhile. A slot counts only if a task with the same
    placement rules and reservations is running, which shows that the cluster merely lacks room.
    """
    if not any(map(is_unplaced, slots.context.tasks)):
        return 0
    serving = list(filter(task_states.is_serving, slots.context.tasks))
    met = set(map(_needs, serving))
    # If the new revision runs nowhere yet, the update must not continue to what may be the last working replica.
    is_tried = not has_new_revision(slots.service) or any(belongs_to(task, slots.service) for task in serving)

    def lacks_only_room(task: Task) -> bool:
        return is_unplaced(task) and _needs(task) in met

    def has_no_node_to_return_to(slot: Slot) -> bool:
        last = task_states.newest(task for task in slots.all[slot] if task.node_id)
        if last is None:
            return True
        was_down = not belongs_to(last, slots.service) and (has_crashed(last) or not last.running_since_unix_ms)
        was_evicted = not last.replaced_for and bool(slots.context.eviction_of(last).reason)
        return is_tried and (was_down or was_evicted)

    blameless = {*outdated, *filter(has_no_node_to_return_to, slots.live)}
    return sum(all(map(lacks_only_room, slots.live[slot])) for slot in blameless)


def _needs(task: Task) -> tuple[bytes, bytes]:
    """Returns a task's placement rules and resource reservations, serialised as a hashable key."""
    return task.spec.placement.SerializeToString(), task.spec.resources.reservations.SerializeToString()


def _left_without_node(slots: Slots) -> set[Slot]:
    """Returns the slots whose new task has no node, and that the update treats as settled instead of waiting.

    Their number is limited to `unplaced_before`. They need not be the same slots that had no node before, because a
    waiting task takes the first node that becomes free.
    """
    service = slots.context.service
    if has_canary(service) or not service.rollout.update.unplaced_before:
        return set()
    unplaced = (
        slot
        for slot, live in slots.live.items()
        if all(is_unplaced(task) and not slots.is_outdated(task) for task in live)
    )
    oldest_first = sorted(unplaced, key=lambda slot: (slots.live[slot][0].meta.created_at_unix_ms, slot))
    return set(oldest_first[: service.rollout.update.unplaced_before])


def _delay_end_ms(slots: Slots, config: UpdateConfig, failures: list[Task]) -> int:
    """Returns the time at which the update moves past a failed slot, which is `delay` after its first failure."""
    first = min(failures, key=lambda task: task.status.timestamp_unix_ms)
    end_ms = first.status.timestamp_unix_ms + config.delay_ms
    if not first.restart_count:
        return end_ms
    # A crash loop has pushed the first failure out of the history, so every restart would postpone `end_ms`.
    # The limit is one delay for each slot that the update has begun.
    started = slots.context.resting_done + sum(not all(map(slots.is_outdated, tasks)) for tasks in slots.all.values())
    return min(end_ms, slots.context.service.rollout.update.started_at_unix_ms + started * config.delay_ms)


def _first_attempt_ms(context: ServiceContext, new: list[Task]) -> int:
    """Returns the time from which a slot's progress deadline counts, given its tasks of the new revision."""
    started_ms = context.service.rollout.update.started_at_unix_ms
    created_ms = [task.meta.created_at_unix_ms or context.now_ms for task in new]
    if awaits_promotion(context.service):
        # A canary may be replaced days later, when its node fails, so count from the newest task.
        return max(started_ms, *created_ms)
    has_node = not any(is_unplaced(task) and task_states.should_run(task) for task in new)
    if context.service.rollout.update.unplaced_before and has_node:
        # The slot may have waited a long time for a node, so count from the last change to its tasks.
        return max(started_ms, *(task.meta.updated_at_unix_ms or context.now_ms for task in new))
    # After a rollback, the slot's history also has tasks of this revision from before the update.
    return min((at_ms for at_ms in created_ms if at_ms >= started_ms), default=started_ms)


def measure(slots: Slots, config: UpdateConfig, decisions: Decisions) -> UpdateProgress:
    """Groups the slots of a rolling update by their progress: outdated, in flight, settled or failed.

    Also adds a timer to `decisions` for the next time at which the result may change.
    """
    progress = UpdateProgress(_first_batch_end_ms(slots))
    without_node = _left_without_node(slots)
    for slot in sorted(slots.all):
        if slot in without_node:
            progress.settled.append(slot)
        else:
            _measure_slot(slots, slot, config, progress, decisions)
    return progress


def _measure_slot(
    slots: Slots, slot: Slot, config: UpdateConfig, progress: UpdateProgress, decisions: Decisions
) -> None:
    """Classifies one slot of a rolling update, and adds it to the matching lists in `progress`.

    Also adds a timer to `decisions` for the time at which the slot's classification may change.
    """
    context = slots.context
    live = slots.live.get(slot, [])
    current = [task for task in live if not slots.is_outdated(task)]
    # An update moves on as soon as a task runs. It watches for crashes through the monitor period below.
    criteria = SlotCriteria(is_relevant=current.__contains__)
    health = classify_slot(slots.all[slot], context.service, criteria) if current else None
    kind = health.kind if health else None
    attempts = _attempts(slots, slot)
    has_run_once = kind is SlotClass.COMPLETED and bool(attempts) and len(current) == len(live)
    is_starting = bool(current) and kind is not SlotClass.HEALTHY and not has_run_once

    is_overdue = False
    if attempts and is_starting:
        since_ms = max(_first_attempt_ms(context, attempts), context.leader_since_ms)
        started_ms = context.service.rollout.update.started_at_unix_ms
        port_deadlines = filter(None, (overdue_failure_ms(task, context.service, started_ms) for task in current))
        due_ms = min([since_ms + progress_deadline_ms(config), *port_deadlines])
        is_overdue = not waits_until(due_ms, context, decisions)
    # The failure of a sidecar fails the slot of its pod.
    members = [*attempts, *context.sidecar_tasks.get(slot, ())] if attempts else []
    failures = [
        task
        for task in members
        if _failed_in_update(task, config, context.service) or _was_failing_when_lost(task, context)
    ]
    has_failed = is_overdue or bool(failures)

    # A global service's node that accepts no new task is skipped. The update only waits for an unreachable node.
    if has_failed and slots.accepts_new_task(slot):
        progress.failed.append(slot)
        if failures and waits_until(_delay_end_ms(slots, config, failures), context, decisions):
            progress.in_flight.append(slot)
        elif live or slots.is_exhausted(slot):
            progress.settled.append(slot)
    elif kind is SlotClass.HEALTHY:
        running = [task for task in current if task.status.state == task_states.RUNNING]
        _measure_running(context, running, config, progress, decisions)
    elif has_run_once:
        progress.settled.append(slot)  # The periodic task has run once, and its next run may be hours away.
    elif current and slots.accepts_new_task(slot):
        progress.in_flight.append(slot)
    elif live and slots.accepts_new_task(slot):
        progress.outdated.append(slot)
    elif live and not task_states.node_is_up(context.nodes.get(live[0].node_id)):
        progress.away.append(slot)
    elif slots.is_exhausted(slot):
        progress.settled.append(slot)  # the new task has completed or will not be restarted


def _attempts(slots: Slots, slot: Slot) -> list[Task]:
    """Returns a slot's tasks of the service's latest revision, including finished tasks.

    The list is empty if the slot stays on the stable revision.
    """
    if slots.is_stable(slot):
        return []
    return [task for task in slots.all[slot] if belongs_to(task, slots.context.service)]


def _measure_running(
    context: ServiceContext, running: list[Task], config: UpdateConfig, progress: UpdateProgress, decisions: Decisions
) -> None:
    """Adds a slot with a running, up-to-date task to `progress`, as in flight or as settled.

    The slot is in flight until the update's `delay` and first batch are over, or until its node has applied new limits.
    It counts as failed if the limits are not applied by the progress deadline.
    """
    slot = slot_of(running[0])
    started_ms = context.service.rollout.update.started_at_unix_ms
    if any(map(task_states.awaits_limits, running)):
        due_ms = max(started_ms, context.leader_since_ms) + progress_deadline_ms(config)
        is_in_flight = waits_until(due_ms, context, decisions)
        if not is_in_flight:
            progress.failed.append(slot)
    else:
        up_ms = max(map(up_since_ms, running))
        progress.last_up_ms = max(progress.last_up_ms, up_ms)
        is_new = any(task.meta.created_at_unix_ms >= started_ms for task in running)
        delay_end_ms = up_ms + config.delay_ms if is_new else 0  # no delay follows a task that the update has kept
        end_ms = max(delay_end_ms, progress.first_batch_end_ms)
        is_in_flight = waits_until(end_ms, context, decisions)
    if is_in_flight:
        progress.in_flight.append(slot)
    else:
        progress.settled.append(slot)


def waits_until(at_ms: int, context: ServiceContext, decisions: Decisions) -> bool:
    """Returns whether `at_ms` is still in the future, and if so adds a timer for that time to `decisions`."""
    if context.now_ms < at_ms:
        decisions.wake_at(at_ms)
    return context.now_ms < at_ms

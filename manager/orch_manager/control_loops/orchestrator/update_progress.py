"""Measures how far a rolling update has come: each slot is outdated, in flight or settled, and may have failed.

It works from the tasks and the update status alone. `rolling_update` acts on the result, and `slot_table` explains the
terms.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import filterfalse

from orch_manager.control_loops.orchestrator.decisions import (
    Decisions,
    ServiceContext,
)
from orch_manager.control_loops.orchestrator.node_drain import eviction_of
from orch_manager.control_loops.orchestrator.slot_table import Slots
from orch_manager.state import task_states
from orch_model.services import restart
from orch_model.services.canary import awaits_promotion, has_canary
from orch_model.services.modes import Slot, monitor_ms, progress_deadline_ms, slot_of
from orch_model.services.releases import has_new_revision
from orch_model.services.revisions import belongs_to
from orch_model.services.rollout_status import is_periodic
from orch_model.services.vacancies import is_unplaced
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import HealthState, UpdateConfig


@dataclass(slots=True)
class UpdateProgress:
    """The slots of an update, grouped by progress."""

    #: No running slot settles before this time.
    first_batch_end_ms: int
    #: Slots that wait for their turn.
    outdated: list[Slot] = field(default_factory=list)
    #: Slots that count against ``parallelism``: their new task is starting, or the wait after it has not ended.
    in_flight: list[Slot] = field(default_factory=list)
    #: Slots that the update is done with.
    settled: list[Slot] = field(default_factory=list)
    #: Slots that count against ``max_failure_ratio``. They may be in flight or settled too.
    failed: list[Slot] = field(default_factory=list)
    #: Unreachable nodes that still have an old task of a global service.
    away: list[Slot] = field(default_factory=list)
    #: When the last slot came up, 0 before the first.
    last_up_ms: int = 0


def _failed_in_update(task: Task, config: UpdateConfig, service: Service) -> bool:
    """Returns whether a new task failed during this update: as a canary, or within the monitoring period or delay."""
    started_ms = service.update_status.started_at_unix_ms
    has_crashed = task_states.has_failed(task) and not restart.was_lost(task)
    if not has_crashed or task.status.timestamp_unix_ms < started_ms:
        return False
    if has_canary(service):
        return True
    up_ms = task.running_since_unix_ms
    if not up_ms and task.status.health.state == HealthState.HEALTH_STATE_NONE:
        # Without a health check, a task can exit before its RUNNING status is ever reported.
        up_ms = task.status.container.started_at_unix_ms
    if not up_ms:
        return True  # it never came up
    return task.status.timestamp_unix_ms - up_ms <= max(monitor_ms(config), config.delay_ms)


def up_since_ms(task: Task) -> int:
    """Returns the time from which the delay after a running task counts."""
    return max(task.status.timestamp_unix_ms, task.status.container.started_at_unix_ms)


def _first_batch_end_ms(slots: Slots) -> int:
    """Returns until when no further batch begins, so that an early crash leaves the other replicas running."""
    context = slots.context
    if context.resting_done or has_canary(context.service):
        return 0
    return slots.first_batch(filterfalse(slots.is_outdated, context.tasks)).end_ms()


def count_unplaced_before(slots: Slots, outdated: Iterable[Slot]) -> int:
    """Counts the slots that lack a node through no fault of the update, while a task with the same needs runs.

    These are outdated slots, added ones, and those whose node was lost or drained meanwhile.
    """
    if not any(map(is_unplaced, slots.context.tasks)):
        return 0
    serving = list(filter(task_states.is_serving, slots.context.tasks))
    met = set(map(_needs, serving))
    # A new revision that runs nowhere must not continue to what may be the last working replica.
    is_tried = not has_new_revision(slots.service) or any(belongs_to(task, slots.service) for task in serving)

    def lacks_only_room(task: Task) -> bool:
        return is_unplaced(task) and _needs(task) in met

    def has_no_node_to_return_to(slot: Slot) -> bool:
        last = task_states.newest(task for task in slots.all[slot] if task.node_id)
        if last is None:
            return True
        return is_tried and not last.replaced_for and bool(eviction_of(last, slots.context).reason)

    blameless = {*outdated, *filter(has_no_node_to_return_to, slots.live)}
    return sum(all(map(lacks_only_room, slots.live[slot])) for slot in blameless)


def _needs(task: Task) -> tuple[bytes, bytes]:
    """Returns what a task asks of its node, as a key."""
    return task.spec.placement.SerializeToString(), task.spec.resources.reservations.SerializeToString()


def _left_without_node(slots: Slots) -> set[Slot]:
    """Returns the slots that the update does not wait for.

    They need not be those that had no node before, because a waiting task takes the first node that becomes free.
    """
    service = slots.context.service
    if has_canary(service) or not service.update_status.unplaced_before:
        return set()
    unplaced = (
        slot
        for slot, live in slots.live.items()
        if all(is_unplaced(task) and not slots.is_outdated(task) for task in live)
    )
    oldest_first = sorted(unplaced, key=lambda slot: (slots.live[slot][0].meta.created_at_unix_ms, slot))
    return set(oldest_first[: service.update_status.unplaced_before])


def _delay_end_ms(slots: Slots, config: UpdateConfig, failures: list[Task]) -> int:
    """Returns the time at which the update moves past a failed slot, which is `delay` after its first failure."""
    first = min(failures, key=lambda task: task.status.timestamp_unix_ms)
    end_ms = first.status.timestamp_unix_ms + config.delay_ms
    if not first.restart_count:
        return end_ms
    # A crash loop has pushed the first failure out of the history, so every restart would postpone `end_ms`.
    # The limit is one delay for each slot that the update has begun.
    started = slots.context.resting_done + sum(not all(map(slots.is_outdated, tasks)) for tasks in slots.all.values())
    return min(end_ms, slots.context.service.update_status.started_at_unix_ms + started * config.delay_ms)


def _first_attempt_ms(context: ServiceContext, new: list[Task]) -> int:
    """Returns the time from which a slot's progress deadline counts, given its tasks of the new revision."""
    started_ms = context.service.update_status.started_at_unix_ms
    created_ms = [task.meta.created_at_unix_ms or context.now_ms for task in new]
    if awaits_promotion(context.service):
        return max(started_ms, *created_ms)  # a canary may be replaced days later, when its node fails
    has_node = not any(is_unplaced(task) and task_states.should_run(task) for task in new)
    if context.service.update_status.unplaced_before and has_node:
        # The slot may have been passed over for a long time before a node became free.
        return max(started_ms, *(task.meta.updated_at_unix_ms or context.now_ms for task in new))
    # After a rollback, the slot's history holds tasks of this revision from before the update.
    return min((at_ms for at_ms in created_ms if at_ms >= started_ms), default=started_ms)


def measure(slots: Slots, config: UpdateConfig, decisions: Decisions) -> UpdateProgress:
    """Groups the slots by their progress, and sets a timer in `decisions` for when that may change."""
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
    """Adds a slot to its groups in `progress`, and sets a timer for when that may change."""
    context = slots.context
    live = slots.live.get(slot, [])
    current = [task for task in live if not slots.is_outdated(task)]
    running = [task for task in current if task.status.state == task.desired_state == task_states.RUNNING]
    attempts = _attempts(slots, slot)
    has_run_once = bool(live) and all(task in current and is_periodic(task, attempts) for task in live)
    is_starting = bool(current) and not running and not has_run_once

    is_overdue = False
    if attempts and is_starting:
        since_ms = max(_first_attempt_ms(context, attempts), context.leader_since_ms)
        is_overdue = not waits_until(since_ms + progress_deadline_ms(config), context, decisions)
    # The failure of a sidecar fails the slot of its pod.
    members = [*attempts, *context.sidecar_tasks.get(slot, ())] if attempts else []
    failures = [task for task in members if _failed_in_update(task, config, context.service)]
    has_failed = is_overdue or bool(failures)

    # A global service's node that accepts no new task is skipped. Only an unreachable one is waited for.
    if has_failed and slots.accepts_new_task(slot):
        progress.failed.append(slot)
        if failures and waits_until(_delay_end_ms(slots, config, failures), context, decisions):
            progress.in_flight.append(slot)
        elif live or slots.is_exhausted(slot):
            progress.settled.append(slot)
    elif running:
        _measure_running(context, running, config, progress, decisions)
    elif has_run_once:
        progress.settled.append(slot)  # its next run may be hours away
    elif current and slots.accepts_new_task(slot):
        progress.in_flight.append(slot)
    elif live and slots.accepts_new_task(slot):
        progress.outdated.append(slot)
    elif live and not task_states.node_is_up(context.nodes.get(live[0].node_id)):
        progress.away.append(slot)
    elif slots.is_exhausted(slot):
        progress.settled.append(slot)  # the new task has completed or will not be restarted


def _attempts(slots: Slots, slot: Slot) -> list[Task]:
    """Returns a slot's tasks of the latest revision, including finished ones, unless it is the stable revision's."""
    if slots.is_stable(slot):
        return []
    return [task for task in slots.all[slot] if belongs_to(task, slots.context.service)]


def _measure_running(
    context: ServiceContext, running: list[Task], config: UpdateConfig, progress: UpdateProgress, decisions: Decisions
) -> None:
    """Files a slot in which a task of the right revision runs."""
    slot = slot_of(running[0])
    started_ms = context.service.update_status.started_at_unix_ms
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
    """Returns whether a time is still to come, and sets a timer for it if so."""
    if context.now_ms < at_ms:
        decisions.wake_at(at_ms)
    return context.now_ms < at_ms

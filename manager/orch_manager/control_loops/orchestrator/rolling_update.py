"""Decides which slots a rolling update replaces next, and how to handle a failing update.

An update replaces a few slots at a time, and must stop before a bad revision has spread. The leader may change at any
point, so this module keeps no state. Each call of `decide` works from the tasks and the update status alone:

1. `update_progress` measures the progress: each slot is outdated, in flight or settled, and may have failed.
2. If too many slots have failed, or all have settled, `decide` returns the new status.
3. Otherwise it starts on as many outdated slots as ``parallelism`` allows beside the slots in flight. The module
   `slots` completes each replacement.

This follows Swarm (SwarmKit: manager/orchestrator/update/updater.go) and adds a progress deadline, after which a slot
that is not running has failed. `slot_table` explains the terms.
"""

import enum
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from orch_manager.control_loops.orchestrator import graceful_replacement, stable_revision
from orch_manager.control_loops.orchestrator.decisions import (
    Create,
    Decisions,
    ServiceContext,
    SetDesired,
    SetGracefulReplacement,
    SetLimits,
    SetPlacement,
)
from orch_manager.control_loops.orchestrator.slot_table import Slots
from orch_manager.control_loops.orchestrator.slots import without_stable_tasks
from orch_manager.control_loops.orchestrator.update_progress import (
    UpdateProgress,
    count_unplaced_before,
    measure,
    waits_until,
)
from orch_manager.releases.error_rate_analysis import baseline_due_ms
from orch_manager.releases.revision_choice import shares_slots
from orch_manager.state import task_states
from orch_model.services import effects, restart
from orch_model.services.canary import has_canary, next_steps
from orch_model.services.constraints import constraints_of, first_violated, unmet_reason
from orch_model.services.modes import Slot, monitor_ms, slot_of
from orch_model.services.readiness import is_overdue
from orch_model.services.releases import (
    effective_config,
    fails_requests,
    request_failure,
)
from orch_model.services.revisions import belongs_to, has_fallback
from orch_model.services.rollout_status import needs_error_rate_analysis
from orch_model.services.rollouts import has_paused_update, has_running_update, was_rolled_back
from orch_model.services.vacancies import is_unplaced
from orch_proto import defaults
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import CanaryStage, FailureAction, UpdateConfig, UpdateOrder


class UpdateStep(enum.Enum):
    """What happens next to a running update or rollback as a whole."""

    CONTINUE = enum.auto()
    PAUSE = enum.auto()
    ROLL_BACK = enum.auto()
    COMPLETE = enum.auto()


@dataclass(frozen=True, slots=True)
class UpdateChange:
    """A change to the record of a service's update. A rollback also restores the previous spec."""

    step: UpdateStep
    #: The update's new message. For PAUSE and ROLL_BACK, it is only the description of the failure.
    message: str
    canary: CanaryStage.ValueType | None = None
    unplaced_before: int = 0


def decide(context: ServiceContext) -> tuple[Decisions, UpdateChange | None]:
    """Returns the next actions of a service's rolling update, and the update's new status or None.

    If there is a new status, there are no actions, because the status must be written first.
    """
    slots = Slots(without_stable_tasks(context))
    decisions = Decisions()
    status = context.service.rollout.update
    # Outdated tasks can outlast an update, such as on a paused node of a global service. They are replaced here too.
    if not has_running_update(context.service) and _has_nothing_to_update(slots):
        return decisions, None
    config = effective_config(context.service)
    progress = measure(slots, config, decisions)

    if has_paused_update(context.service):
        return Decisions(), None
    if has_running_update(context.service):
        change = _final_status(slots, config, progress, decisions)
        if change is not None:
            return Decisions(), change
        # Replicas that lack a node anyway must not block the update. Their number is stored before they are replaced.
        unplaced = count_unplaced_before(slots, progress.outdated)
        if unplaced > status.unplaced_before:
            return Decisions(), UpdateChange(UpdateStep.CONTINUE, status.message, unplaced_before=unplaced)

    _adopt_placement(slots, decisions)
    if waits_until(baseline_due_ms(context.service, context.leader_since_ms), context, decisions):
        # A new leader first needs responses from the stable tasks, as a baseline for the error rate.
        return decisions, None
    _stop_blocking_tasks(slots, config, decisions)
    for slot in _next_batch(slots, config, progress):
        _change_slot(slots, slot, config, decisions)
    return decisions, None


# ---- beginning the next batch --------------------------------------------------------------------------


def _adopt_placement(slots: Slots, decisions: Decisions) -> None:
    """Adds actions that copy the service's new placement rules into the tasks that may stay on their nodes.

    These tasks do not restart, so they need not wait for a batch of the update.
    """
    for slot, live in slots.live.items():
        for task in live:
            if task.spec.placement == slots.spec.task.placement:
                continue
            if not slots.is_outdated(task) and not slots.is_stable(slot):
                decisions.actions.append(SetPlacement(task))


def _next_batch(slots: Slots, config: UpdateConfig, progress: UpdateProgress) -> list[Slot]:
    outdated = progress.outdated
    in_flight = progress.in_flight
    for_new_revision = [slot for slot in outdated if not slots.is_stable(slot)]
    if for_new_revision:  # Canaries do not wait for a task of the stable revision that is down.
        outdated = for_new_revision
        in_flight = [slot for slot in in_flight if not slots.is_stable(slot)]
    size = batch_size(config, outdated=len(outdated), in_flight=len(in_flight))
    return in_update_order(slots, outdated)[:size]


def _has_nothing_to_update(slots: Slots) -> bool:
    placement = slots.spec.task.placement
    live = (task for tasks in slots.live.values() for task in tasks)
    return all(task.spec.placement == placement and not slots.is_outdated(task) for task in live)


def _stop_blocking_tasks(slots: Slots, config: UpdateConfig, decisions: Decisions) -> None:
    """Stops the old tasks that keep their start-first replacements from getting a node.

    This falls back to stop-first where the old task has a port or resource that its replacement needs, or where the
    update order has changed to stop-first. If the service asks for start-first, its last serving task is kept while
    another slot is about to serve.
    """
    is_stop_first = config.order != UpdateOrder.UPDATE_ORDER_START_FIRST
    blocked = list(_blocked_replacements(slots, is_stop_first=is_stop_first))
    if not blocked:
        return
    serving = {slot_of(task) for task in graceful_replacement.serving_tasks(slots.context)}
    is_starting = any(_is_about_to_serve(task) for live in slots.live.values() for task in live)
    for task in blocked:
        slot = slot_of(task)
        if is_stop_first and any(old.id in slots.deferred for old in slots.live[slot]):
            continue  # This replacement was created by a drain, not by the update.
        waiting_avoids_outage = serving == {slot} and is_starting
        if is_stop_first or not waiting_avoids_outage:
            lack = "" if is_stop_first else task.status.message
            _stop_first(slots, slot, decisions, "making room for its replacement", lack=lack)
            serving.discard(slot)
            is_starting = True


def _blocked_replacements(slots: Slots, *, is_stop_first: bool) -> Iterator[Task]:
    """Yields the new tasks that have no node yet, and that need the old task in their slot to stop first."""
    for slot, live in sorted(slots.live.items()):
        has_old_task = len(live) > 1 and slots.accepts_new_task(slot) and any(map(slots.is_outdated, live))
        if not has_old_task:
            continue
        for task in live:
            if slots.is_outdated(task) or task.status.state > task_states.PENDING:
                continue
            has_other_order = is_stop_first and task.status.state == task_states.PENDING
            if task.status.blocked_by_old_task or has_other_order:
                yield task


def _is_about_to_serve(task: Task) -> bool:
    status = task.status
    is_stuck = task.restart_count or status.unschedulable or status.blocked_by_old_task
    return status.state < task_states.RUNNING and not is_stuck


def batch_size(config: UpdateConfig, *, outdated: int, in_flight: int) -> int:
    """Returns how many outdated slots may begin their update now, given `parallelism` and the slots in flight."""
    parallelism = config.parallelism if config.HasField("parallelism") else defaults.UPDATE_PARALLELISM
    if parallelism == 0:  # the Compose Specification's value for "all at once"
        return outdated
    return min(outdated, max(0, parallelism - in_flight))


def in_update_order(slots: Slots, outdated: Iterable[Slot]) -> list[Slot]:
    """Sorts slots into update order: first those without a running task, which have nothing to lose."""
    return sorted(outdated, key=lambda slot: (_any_running(slots.live[slot]), slot))


def starts_first(config: UpdateConfig, old: Iterable[Task]) -> bool:
    """Returns whether a slot is updated start-first: the order is start-first, and an old task is running."""
    return config.order == UpdateOrder.UPDATE_ORDER_START_FIRST and _any_running(old)


def needs_replacement(slots: Slots, task: Task) -> bool:
    """Returns whether the update replaces a live task, instead of keeping it or changing its limits in place."""
    return slots.is_outdated(task) and not _can_resize_in_place(slots, task)


def _any_running(tasks: Iterable[Task]) -> bool:
    return any(task.status.state == task_states.RUNNING for task in tasks)


def _can_resize_in_place(slots: Slots, task: Task) -> bool:
    """Returns whether a running task only needs new limits, and its node has not rejected them."""
    service = slots.context.service
    if service.spec.task.resources.limits == service.previous.spec.task.resources.limits:
        return False  # The limits are unchanged. This is the usual case, and needs no comparison of whole specs.
    keeps_memory = service.spec.task.resources.limits.memory_bytes == task.spec.resources.limits.memory_bytes
    if slots.context.has_memory_quota and not keeps_memory:
        return False  # the scheduler enforces the quota, and it sees only new tasks
    is_running = task.status.state == task.desired_state == task_states.RUNNING
    if not is_running or task.id in slots.misplaced:
        return False
    runs_previous = service.HasField("previous") and task.spec_version == service.previous.spec_version
    return runs_previous and effects.only_limits_differ(service.previous.spec, service.spec)


def _change_slot(slots: Slots, slot: Slot, config: UpdateConfig, decisions: Decisions) -> None:
    """Adds the actions that begin the update of one slot: new limits in place, start-first or stop-first."""
    old = slots.live[slot]
    if len(old) == 1 and _can_resize_in_place(slots, old[0]):
        decisions.actions.append(SetLimits(old[0]))
        return
    reason = _replacement_reason(old)
    if starts_first(config, old):
        for task in old:
            if task_states.is_serving(task):
                decisions.actions.append(SetGracefulReplacement(task))
            else:
                decisions.stop(task, reason)
        decisions.actions.append(Create(slot, reason, is_stable=slots.is_stable(slot)))
    elif config.order == UpdateOrder.UPDATE_ORDER_START_FIRST and _is_waking(slots, old):
        decisions.actions.append(Create(slot, reason))
    else:
        _stop_first(slots, slot, decisions, reason)


def _replacement_reason(old: Iterable[Task]) -> str:
    for task in old:
        if refusal := task_states.limits_error(task):
            return f"updated to the new revision by a new task: {refusal}"
    return "updated to the new revision"


def _is_waking(slots: Slots, old: list[Task]) -> bool:
    """Returns whether a slot's old tasks are still starting up after the service was woken from scale to zero.

    The update leaves these tasks of the stable revision running, because they must serve if the new revision fails.
    """
    if any(task.expected_volumes and not task.node_id for task in old):
        # A volume transfer is restarting the task, perhaps on a node that is eligible for only the new revision.
        return False
    stable = slots.service.previous
    is_starting = all(belongs_to(task, stable) and _is_about_to_serve(task) for task in old)
    return shares_slots(slots.service) and bool(stable.spec.idle_after_ms) and is_starting


def _stop_first(slots: Slots, slot: Slot, decisions: Decisions, reason: str, *, lack: str = "") -> None:
    """Adds the actions that stop a slot's tasks, and create a replacement that starts once they have stopped.

    `lack` says why start-first was not possible, or is "" if this is no fallback from start-first.
    """
    decisions.actions += [SetDesired(task, task_states.SHUTDOWN, reason) for task in slots.live[slot]]
    stopped = all(task_states.is_stopped(task) for task in slots.all[slot])
    state = task_states.RUNNING if stopped else task_states.READY
    decisions.actions.append(Create(slot, reason, state, stop_first_reason=lack, is_stable=slots.is_stable(slot)))


# ---- ending the update ---------------------------------------------------------------------------------


def _final_status(
    slots: Slots, config: UpdateConfig, progress: UpdateProgress, decisions: Decisions
) -> UpdateChange | None:
    """Returns the new status if the update has completed or failed, or None while it is in progress."""
    context = slots.context
    rolling_back = was_rolled_back(context.service)
    if change := _failure_status(slots, config, progress, rolling_back=rolling_back):
        return change
    if has_canary(context.service):
        return _canary_status(slots, progress)
    has_work_left = progress.outdated or progress.in_flight or progress.away
    if has_work_left or len(progress.settled) < slots.desired_count:
        return None
    since_ms = max(progress.last_up_ms, context.service.rollout.update.started_at_unix_ms)
    if needs_error_rate_analysis(context.service):
        # A new leader does not have the previous leader's request counts, so monitoring starts again.
        since_ms = max(since_ms, context.leader_since_ms)
    # The update also lasts until the old processes have exited, but a process that cannot be killed must not prolong it
    # forever.
    stopping = (task for slot in slots.all for task in slots.stopping(slot, set()))
    end_ms = since_ms + max([monitor_ms(config), *map(restart.stop_wait_ms, stopping)])
    if waits_until(end_ms, context, decisions):
        return None
    failed = f", but {len(progress.failed)} of {slots.desired_count} tasks failed" if progress.failed else ""
    if requests := request_failure(context.service):
        failed += f": {requests}"
    if rolling_back and context.service.rollout.update.is_automatic_rollback:  # `previous` is the abandoned revision
        unmet = unmet_reason(constraints_of(context.service.previous.spec.task), context.nodes.values())
        failed += f": {unmet} of the new revision" if unmet else ""
    noun = "rollback" if rolling_back else "update"
    return UpdateChange(UpdateStep.COMPLETE, f"{noun} completed{failed}{_stop_first_note(slots)}")


def _failure_status(
    slots: Slots, config: UpdateConfig, progress: UpdateProgress, *, rolling_back: bool
) -> UpdateChange | None:
    """Returns the status (paused or rolling back) that `failure_action` gives an update that has failed.

    Returns None if the update has not failed, or continues despite its failures.
    """
    if _would_end_service(slots, config, progress):
        what = _unmet_constraints(slots)
        change = _on_failure(slots.service, config, what, rolling_back=False)
        # Pause even if the failure action is to continue, because that would stop the whole service.
        return change or UpdateChange(UpdateStep.PAUSE, what)
    failure = _failure(slots, config, progress)
    return _on_failure(slots.service, config, failure, rolling_back=rolling_back) if failure else None


def _unmet_constraints(slots: Slots) -> str:
    return unmet_reason(constraints_of(slots.spec.task), slots.context.nodes.values())


def _would_end_service(slots: Slots, config: UpdateConfig, progress: UpdateProgress) -> bool:
    """Returns whether the rollout is about to stop all stable tasks for a new revision that no node can run."""
    service = slots.service
    wanted = constraints_of(service.spec.task)
    stable = constraints_of(service.previous.spec.task)
    if wanted == stable or not shares_slots(service):
        return False
    if slots.nodes is None:
        batch = batch_size(config, outdated=len(progress.outdated), in_flight=len(progress.in_flight))
        stops_all = config.order != UpdateOrder.UPDATE_ORDER_START_FIRST and 0 < slots.desired_count <= batch
    else:
        stops_all = stable_revision.changes_nodes(service)

    def has_node(constraints: tuple[str, ...]) -> bool:
        return any(not first_violated(constraints, node) for node in slots.context.nodes.values())

    return stops_all and not has_node(wanted) and has_node(stable)


def _update_size(slots: Slots) -> int:
    return slots.desired_count if slots.new_revision_slots is None else len(slots.new_revision_slots)


def _canary_status(slots: Slots, progress: UpdateProgress) -> UpdateChange | None:
    """Returns the status "the canary awaits promotion" once every canary slot has started, or else None.

    The result is also None if that status is already stored. It is stored at once, because Docker's client would soon
    mistake the running canaries for a finished update.
    """
    service = slots.context.service
    new = (task for task in slots.context.tasks if task_states.is_serving(task) and not slots.is_outdated(task))
    started = {*map(slot_of, new), *progress.failed, *filter(slots.is_exhausted, slots.all)}
    is_recorded = service.rollout.update.canary == CanaryStage.CANARY_STAGE_WAITING
    if is_recorded or not started.issuperset(slots.new_revision_slots or ()):
        return None
    message = f"the canary awaits promotion: {next_steps(service.spec.annotations.name)}"
    return UpdateChange(UpdateStep.CONTINUE, message, canary=CanaryStage.CANARY_STAGE_WAITING)


def _stop_first_note(slots: Slots) -> str:
    """Returns a suffix for the update's status message if it fell back from start-first to stop-first, or "".

    The status message is where users of the Docker API learn of the fallback.
    """
    started_ms = slots.context.service.rollout.update.started_at_unix_ms
    for task in slots.context.tasks:
        if task.meta.created_at_unix_ms >= started_ms and task.stop_first_reason:
            return f"; stop-first used: {task.stop_first_reason}"
    return ""


def _failure(slots: Slots, config: UpdateConfig, progress: UpdateProgress) -> str:
    """Returns why the update has failed, or an empty string."""
    service = slots.context.service
    if fails_requests(service):
        return request_failure(service)
    if len(progress.failed) / max(1, _update_size(slots)) <= config.max_failure_ratio:
        return ""
    where = f"{'in' if slots.nodes is None else 'on'} {slots.name(progress.failed[0])}"
    noun = "canaries" if has_canary(service) else "tasks"
    size = max(_update_size(slots), len(progress.failed))  # The service may have been scaled down meanwhile.
    what = f"{len(progress.failed)} of {size} {noun} failed, the first {where}"
    live = slots.live.get(progress.failed[0], ())
    if overdue := next(filter(is_overdue, live), None):
        return f"{what}: {overdue.status.error}"
    has_no_node = any(map(is_unplaced, live))
    unmet = _unmet_constraints(slots) if has_no_node else ""
    return f"{what}: {unmet}" if unmet else what


def _on_failure(service: Service, config: UpdateConfig, what: str, *, rolling_back: bool) -> UpdateChange | None:
    action = config.failure_action or FailureAction.FAILURE_ACTION_PAUSE
    if action == FailureAction.FAILURE_ACTION_CONTINUE:
        return None
    if rolling_back:
        return UpdateChange(UpdateStep.PAUSE, what)
    if service.previous.stays_stopped and not service.previous.lost_slots:
        # After `orch stack start`, the new revision has all slots, and would keep them if the update only paused.
        action = FailureAction.FAILURE_ACTION_ROLLBACK
    # Roll back only if there is an earlier revision to return to. A spec that has succeeded, for example one that is
    # only restarted, is itself the last successful revision.
    if action == FailureAction.FAILURE_ACTION_ROLLBACK and has_fallback(service):
        stage = CanaryStage.CANARY_STAGE_WITHDRAWN if has_canary(service) else None
        return UpdateChange(UpdateStep.ROLL_BACK, what, canary=stage)
    return UpdateChange(UpdateStep.PAUSE, what)

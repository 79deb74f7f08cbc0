"""Decides which tasks of a service to create, start and stop. The logic is pure and accepts any set of tasks.

Tasks crash, nodes fail and users scale, also in the middle of a rollout. This module restores one working task in each
slot. `rolling_update` only begins the replacement of outdated tasks, and this module completes it. `slot_table`
explains the terms, and `_decide` has the order of the steps.

The rules follow SwarmKit (manager/orchestrator/replicated, /global, /restart, /update):

- A slot has one live task. In a start-first update or drain, the old task stays until the new task is running. Unlike
  in SwarmKit, it may stay longer in an update's first batch (`releases.first_batch`).
- A task is shut down and replaced in one write if it exits, or if its node is removed, drained, or down for longer than
  the service's grace period.
- A new task waits in READY until its delay has passed and the slot's old tasks have stopped (`restart.stop_wait_ms`).
- Scaling down first removes tasks that are not running, then tasks on the most crowded nodes.
- `releases.revision_choice.revision_for` decides which revision a new task gets, and may make the task wait.
- A global service has one slot per eligible node. Its tasks never move: they stop when the node becomes ineligible and
  are recreated when it qualifies again.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import count, filterfalse, islice
from typing import NamedTuple

from orch_manager.control_loops.orchestrator import graceful_replacement, stable_revision
from orch_manager.control_loops.orchestrator.decisions import (
    Action,
    Create,
    Decisions,
    ServiceContext,
    SetDesired,
    SetGracefulReplacement,
    slot_of_action,
)
from orch_manager.control_loops.orchestrator.slot_table import Slots, eligible_nodes
from orch_manager.releases.first_batch import has_crashed_unchecked
from orch_manager.releases.revision_choice import (
    is_lost,
    shares_slots,
)
from orch_manager.state import task_states
from orch_manager.state.volumes.copies import has_data_on_nodes
from orch_model.services import restart
from orch_model.services.canary import has_canary
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import Slot, slot_of
from orch_model.services.rebalance_moves import ARRIVING, LEAVING
from orch_model.services.releases import is_paused_by_failure
from orch_model.services.revisions import belongs_to
from orch_model.services.rollouts import update_state
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import UPDATE_STATE_PAUSED, RestartPolicy


class _Leaving(NamedTuple):
    """A live task that the current reconciliation shuts down, because it has exited or must leave its node."""

    task: Task
    #: Why the task must leave its node. Empty if it has exited on its own.
    eviction: str


def target_nodes(context: ServiceContext) -> set[str]:
    """Returns the IDs of the nodes on which a global service should have a task.

    These are its eligible nodes, plus the nodes that keep their task but accept no new task, such as paused nodes.
    """
    occupied = {
        task.node_id
        for task in context.tasks
        if task_states.should_run(task)
        and not context.eviction_of(task).reason
        and not _constraint_problem(task, context)
    }
    return occupied.union(eligible_nodes(context.service, context.nodes))


def _constraint_problem(task: Task, context: ServiceContext) -> str:
    """Returns why a global task's node violates the service's current constraints, or an empty string."""
    node = context.nodes.get(task.node_id)
    if node is None:
        return ""
    broken = first_violated(constraints_of(context.service.spec.task), node)
    return f"node {node.description.hostname or node.id} does not meet {broken}" if broken else ""


def without_stable_tasks(context: ServiceContext) -> ServiceContext:
    """Returns a service's context without the stable revision's tasks that its rolling update must leave alone.

    `stable_revision.split` decides which tasks those are. Usually there are none.
    """
    _, rest = _split(context)
    return rest


def _split(context: ServiceContext) -> tuple[ServiceContext | None, ServiceContext]:
    if not (has_canary(context.service) or stable_revision.changes_nodes(context.service)):
        return None, context
    return stable_revision.split(context, Slots(context).desired_count)


def decide(context: ServiceContext) -> Decisions:
    """Returns the actions that keep one working task in each slot of a replicated or global service.

    They replace exited and evicted tasks, start waiting tasks, and scale the service. Beginning the replacement of
    outdated tasks is left to `rolling_update.decide`.
    """
    stable, rest = _split(context)
    slots = Slots(rest)
    decisions = _decide(slots)
    if stable is not None:
        if stable_revision.has_additional_canaries(context.service, slots.desired_count):
            # A paused rollout and `_fallback_tasks` both create tasks of the stable revision. Drop those, because the
            # stable revision is reconciled separately and already has a task in each slot.
            decisions.actions = [
                each for each in decisions.actions if not (isinstance(each, Create) and each.is_stable)
            ]
        decisions.extend(_decide(Slots(stable)).for_stable_revision())
    return decisions


def _decide(slots: Slots) -> Decisions:
    decisions = Decisions()
    # `slots` does not change during a reconciliation, so the later phases learn from this set which tasks are no longer
    # live.
    shut_down = _replace_exited(slots, decisions)
    _stop_duplicates(slots, decisions, shut_down)
    start_ready_tasks(slots, decisions, shut_down)
    _track_graceful_replacements(slots, decisions, shut_down)
    if slots.nodes is None:
        _match_count(slots, decisions)
    else:
        _match_nodes(slots, slots.nodes, decisions)
    for position, action in enumerate(decisions.actions):
        if isinstance(action, Create) and _awaits_old_task(slots, action.slot, shut_down):
            decisions.actions[position] = replace(action, desired_state=task_states.READY)
    return with_revisions(slots, decisions)


def _awaits_old_task(slots: Slots, slot: Slot, shut_down: set[str]) -> bool:
    """Returns whether a slot's new task must wait in READY until the slot's old task has stopped.

    The new task does not wait in a graceful replacement, where an old task keeps serving until the new task runs.
    """
    if not slots.stopping(slot, shut_down):
        return False
    return not any(task.id in slots.deferred and task.id not in shut_down for task in slots.live.get(slot, ()))


def with_revisions(slots: Slots, decisions: Decisions) -> Decisions:
    """Sets the revision (latest or stable) in each `Create` action of `decisions`, and returns `decisions`.

    A `Create` is dropped if its slot gets no task for now.
    """
    actions: list[Action] = []
    for action in decisions.actions:
        if not isinstance(action, Create):
            actions.append(action)
            continue
        revision = slots.revision_for(action.slot)
        if revision is slots.service:
            actions.append(action)
        # A stable revision that has run to completion, such as an earlier migration, must not run again.
        elif revision is not None and not revision.has_completed:
            actions.append(replace(action, is_stable=True))
    decisions.actions = actions
    return decisions


# ---- tasks that ended or lost their node -------------------------------------------------------------


def _replace_exited(slots: Slots, decisions: Decisions) -> set[str]:
    """Adds the actions that shut down exited and evicted tasks, and replace them if the restart policy allows.

    Returns the IDs of the tasks that are shut down.
    """
    shut_down: set[str] = set()
    for slot, live in sorted(slots.live.items()):
        leaving = list(_leaving_tasks(slots, live, decisions))
        if not leaving:
            continue
        shut_down |= {task.id for task, _ in leaving}
        has_successor = any(task.id not in shut_down and not slots.is_replaceable(task) for task in live)
        is_surplus = _is_surplus(slots, slot)
        create, reason = None, "ended"
        if not (has_successor or is_surplus):
            # If a slot loses two tasks at once, the restart is decided for the up-to-date task, or else for the newer
            # task.
            last = max(leaving, key=lambda each: (not slots.is_outdated(each.task), each.task.meta.created_at_unix_ms))
            create, reason = replacement(slots, slot, last.task, last.eviction)
        for task, eviction in leaving:
            decisions.stop(task, eviction or reason)
        if create is not None:
            decisions.actions.append(create)
        if not is_surplus:
            decisions.actions += _fallback_tasks(slots, slot, leaving)
    return shut_down


def _leaving_tasks(slots: Slots, live: list[Task], decisions: Decisions) -> Iterator[_Leaving]:
    """Yields the live tasks to shut down now, because they have exited or must leave their node.

    For a task that must be shut down later, a timer is added to `decisions`.
    """
    context = slots.context
    for task in live:
        eviction = context.eviction_of(task)
        if task_states.is_terminal(task):
            if _may_be_repeated(slots, task) and task_states.is_delayed(task, context.now_ms):
                # The task was rejected while being prepared in advance. Its restart delay still applies.
                decisions.wake_at(task.not_before_unix_ms)
            elif task.status.state == task_states.SHUTDOWN:  # The task's node has stopped it, so it has not failed.
                yield _Leaving(task, eviction.reason)
            else:
                yield _Leaving(task, "")
        elif task.id in slots.deferred:
            decisions.wake_at(slots.deferred[task.id])
        elif eviction.reason:
            yield _Leaving(task, eviction.reason)
        elif eviction.grace_end_ms:
            decisions.wake_at(eviction.grace_end_ms)


def _may_be_repeated(slots: Slots, task: Task) -> bool:
    """Returns whether the replacement of a task may have the same revision."""
    if not slots.is_outdated(task):
        return True
    return shares_slots(slots.service) and belongs_to(task, slots.service.previous)


def _is_surplus(slots: Slots, slot: Slot) -> bool:
    """Returns whether a slot is no longer needed, after scaling down or because its node is not eligible.

    The task of such a slot gets no replacement.
    """
    if slots.nodes is None:
        return len(slots.live) + len(slots.context.resting) > slots.desired_count
    # Global tasks do not move. `_match_nodes` creates a new one when the node is eligible again.
    return slot not in slots.nodes


def _fallback_tasks(slots: Slots, slot: Slot, leaving: list[_Leaving]) -> Iterator[Create]:
    """Yields a replacement of the stable revision for an old task that is lost during a start-first update.

    This applies while the slot's task of the new revision has yet to take over. Because the slot still has that live
    task, it would otherwise get no replacement, and would be down if the new revision failed.
    """
    if not shares_slots(slots.service) or is_lost(slot, slots.service):
        return
    new = [task for task in slots.live[slot] if belongs_to(task, slots.service)]
    serving = filter(task_states.is_serving, new)
    has_taken_over = any(slots.takeover_time_ms(task) <= slots.context.now_ms for task in serving)
    if not new or has_taken_over or slots.is_stable(slot):
        return
    for task, eviction in leaving:
        if not belongs_to(task, slots.service):
            create, _ = _restart(slots, task, eviction, slots.service.previous.spec.task.restart)
            if create is not None:
                yield replace(create, is_stable=True)


def _is_paused(slots: Slots) -> bool:
    return slots.new_revision_slots is not None and update_state(slots.context.service) == UPDATE_STATE_PAUSED


def replacement(slots: Slots, slot: Slot, task: Task, eviction: str) -> tuple[Create | None, str]:
    """Applies the restart policy to a task that has ended or must leave its node.

    Returns the action that creates the replacement, or None if there is none, and the reason for shutting down the old
    task. `eviction` says why the task must leave its node, and is "" if it has ended on its own.
    """
    create, reason = _restart(slots, task, eviction, slots.restart_policy(slot))
    is_restart = create is not None and not eviction
    if is_restart and task.spec_version != slots.spec_version_of(slot):
        # A task of another revision inherits neither the restart delay nor the count of failures.
        return Create(slot, "replaces a finished task of an older revision"), reason
    return create, reason


def _restart(slots: Slots, task: Task, eviction: str, policy: RestartPolicy) -> tuple[Create | None, str]:
    context = slots.context
    slot = slot_of(task)
    decision = restart.decide_restart(task, slots.all[slot], policy, context.now_ms)
    if not decision.restart:
        return None, f"not restarted: {decision.reason}"
    if eviction:
        # The task is being moved and has not failed, so no delay or backoff applies.
        return Create(slot, f"replaces a task: {eviction}"), eviction
    if not decision.delay_ms:
        return Create(slot, f"replaces: {decision.reason}", restart_count=decision.count), decision.reason
    until = context.now_ms + decision.delay_ms
    message = f"starts in {decision.delay_ms / 1000:g} s: {decision.reason}"
    return Create(slot, message, task_states.READY, until, decision.count), decision.reason


# ---- two live tasks in one slot ----------------------------------------------------------------------


def _stop_duplicates(slots: Slots, decisions: Decisions, shut_down: set[str]) -> None:
    """Adds the actions that stop the extra tasks in each slot that has more than one live task.

    With start-first, the old task stays until the new task takes over.
    """
    for live in slots.live.values():
        left = [task for task in live if task.id not in shut_down]
        # `rebalance_moves` handles the two tasks of a move.
        if len(left) < 2 or {task.move.state for task in left} == {LEAVING, ARRIVING}:
            continue
        best, *others = sorted(left, key=lambda task: _claim_to_slot(slots, task), reverse=True)
        for other in others:
            if _replaces_gracefully(slots, other, best):
                is_update = slots.is_outdated(other)
                if is_update and _gives_way(slots, best, other):
                    decisions.stop(best, "its update has failed")
                    shut_down.add(best.id)
                    break
                if best.status.state != task_states.RUNNING or _is_last_stable(slots, other):
                    continue
                # The new task has yet to pass the first batch.
                if is_update and slots.context.now_ms < slots.takeover_time_ms(best):
                    decisions.wake_at(slots.takeover_time_ms(best))
                    continue
            decisions.stop(other, "another task has taken its slot")
            shut_down.add(other.id)


def _claim_to_slot(slots: Slots, task: Task) -> tuple[bool, bool, int, int, str]:
    """Returns a sort key for the live tasks of one slot. The task with the highest key keeps the slot."""
    may_stay = task.id not in slots.deferred
    is_up_to_date = not slots.is_outdated(task)
    progress = 0 if task_states.is_terminal(task) else task.status.state
    seniority = -task.meta.created_at_unix_ms
    return may_stay, is_up_to_date, progress, seniority, task.id


def _replaces_gracefully(slots: Slots, old: Task, new: Task) -> bool:
    """Returns whether two tasks share a slot on purpose, in a start-first drain or update."""
    if old.id in slots.deferred:
        return True
    return slots.is_outdated(old) and not slots.is_outdated(new)


def _gives_way(slots: Slots, task: Task, old: Task) -> bool:
    """Returns whether a failed task of the new revision must be stopped so that the old task keeps the slot.

    This applies only while the update is paused. The new task would otherwise get requests between its crashes. If
    the old task must leave its node, a new task that has not started gives way too, because it may never start.
    """
    service = slots.service
    slot = slot_of(task)
    if not _is_paused(slots) or not belongs_to(task, service):
        return False
    attempts = [each for each in slots.all[slot] if belongs_to(each, service)]
    attempts += slots.context.sidecar_tasks.get(slot, ())
    has_crashed = any(has_crashed_unchecked(each, service) for each in attempts)
    if task.status.state != task_states.RUNNING:
        return has_crashed or old.id in slots.deferred
    has_failed = has_crashed or is_paused_by_failure(service)
    return has_failed and slots.context.now_ms < slots.takeover_time_ms(task)


def _is_last_stable(slots: Slots, task: Task) -> bool:
    """Returns whether an old task beside a canary must stay, because no other stable task is serving.

    Without this task, the canaries would get all requests, as can happen just after scaling up.
    """
    service = slots.context.service
    is_beside_canary = has_canary(service) and task.spec_version == service.previous.spec_version
    if not is_beside_canary or task.id in slots.deferred:
        return False
    others = [other for slot, live in slots.live.items() if slots.is_stable(slot) for other in live]
    return slots.desired_count > 1 and task_states.is_serving(task) and not any(map(task_states.is_serving, others))


def _track_graceful_replacements(slots: Slots, decisions: Decisions, shut_down: set[str]) -> None:
    """Adds the actions that mark or unmark the tasks which serve only until their replacement takes over.

    In a start-first drain, this also creates the replacements.
    """
    context = slots.context
    replaced = decisions.filled_slots()
    for slot, live in slots.live.items():
        left = [task for task in live if task.id not in shut_down]
        has_successor = len(left) > 1 or slot in replaced
        has_outdated = len(left) > 1 and any(map(slots.is_outdated, left))
        for task in left:
            is_deferred = task.id in slots.deferred
            is_successor = task.move.state == ARRIVING or (has_outdated and not slots.is_outdated(task))
            is_predecessor = has_successor and task_states.is_serving(task) and not is_successor
            is_active = is_deferred or is_predecessor
            if is_active != bool(task.graceful_replacement_since_unix_ms):
                decisions.actions.append(SetGracefulReplacement(task, is_active))
            needs_successor = is_deferred and not has_successor
            if needs_successor and graceful_replacement.drains_start_first(context):
                reason = f"replaces a task: {context.eviction_of(task).reason}"
                is_stable = _is_paused(slots) and belongs_to(task, slots.service.previous)
                decisions.actions.append(Create(slot, reason, is_stable=is_stable))


# ---- tasks that wait in READY ------------------------------------------------------------------------


def start_ready_tasks(slots: Slots, decisions: Decisions, shut_down: set[str]) -> None:
    """Adds the actions that start READY tasks whose restart delay has passed and whose predecessor has stopped.

    For a task that must still wait, a timer is added to `decisions`.
    """
    context = slots.context
    for slot, live in slots.live.items():
        for task in live:
            if task.desired_state >= task_states.RUNNING or task.id in shut_down:
                continue
            if task.not_before_unix_ms > context.now_ms:
                decisions.wake_at(task.not_before_unix_ms)
                continue
            # A task created in this step has no creation time yet.
            created_ms = task.meta.created_at_unix_ms or context.now_ms
            since_ms = max(created_ms, task.not_before_unix_ms, context.leader_since_ms)
            old = [other for other in slots.stopping(slot, shut_down) if not _has_failed_over(slots, other, task)]
            give_up_waiting_ms = max((since_ms + restart.stop_wait_ms(other) for other in old), default=0)
            if context.now_ms < give_up_waiting_ms:
                decisions.wake_at(give_up_waiting_ms)
                continue
            decisions.actions.append(SetDesired(task, task_states.RUNNING, "ready to start"))


def _has_failed_over(slots: Slots, old: Task, new: Task) -> bool:
    """Returns whether a task that is stuck on a failed disk has a replacement on another node, which need not wait."""
    is_elsewhere = new.node_id not in ("", old.node_id)
    return is_elsewhere and task_states.is_on_failed_pool(old, slots.context.nodes.get(old.node_id))


# ---- the number of slots -----------------------------------------------------------------------------


def _match_nodes(slots: Slots, nodes: Iterable[str], decisions: Decisions) -> None:
    """Adds the actions that give a global service a task on each eligible node that lacks one.

    Tasks on nodes that no longer meet the service's constraints are stopped.
    """
    replaced = decisions.filled_slots()
    for node_id in nodes:
        is_occupied = node_id in slots.live or node_id in replaced or slots.is_exhausted(node_id)
        if not is_occupied:
            decisions.actions.append(Create(node_id, "created"))
    for live in slots.live.values():
        reason = _constraint_problem(live[0], slots.context)
        if reason:
            decisions.actions += [SetDesired(task, task_states.SHUTDOWN, reason) for task in live]


def _match_count(slots: Slots, decisions: Decisions) -> None:
    """Scales a replicated service up or down. New tasks take the lowest free slots."""
    desired = slots.desired_count
    replaced = decisions.filled_slots()
    # A slot whose task has exited and will not be restarted still counts as occupied.
    occupied = {*slots.live, *replaced, *filter(slots.is_exhausted, slots.all), *slots.context.resting}
    if len(occupied) > desired:
        _remove_slots(slots, decisions, set(_slots_to_remove(slots, occupied)[: len(occupied) - desired]))
        return
    missing = min(desired - len(occupied), slots.context.most_created)
    free_slots = filterfalse(occupied.__contains__, count(1))
    decisions.actions += [Create(slot, "created") for slot in islice(free_slots, missing)]


def _slots_to_remove(slots: Slots, occupied: set[Slot]) -> list[Slot]:
    """Returns the slots in the order in which scaling down removes them.

    Slots without a running task go first, then outdated slots, then slots on the most crowded nodes, with the highest
    slot number first. Canaries are left out. A service that stays with its volumes simply loses its highest slots.
    """
    if has_data_on_nodes(slots.service):
        # Scaling up fills the lowest slots first, so keep those slots and their volumes in use.
        return sorted(occupied, reverse=True)
    if slots.new_revision_slots and not _is_paused(slots):
        occupied = occupied - slots.new_revision_slots
    node_of: dict[Slot, str] = {}
    for slot, live in slots.live.items():
        for task in live:
            if task.status.state == task_states.RUNNING:
                node_of.setdefault(slot, task.node_id)
    per_node = Counter(node_of.values())
    running = [(all(map(slots.is_outdated, slots.live[slot])), slot) for slot in occupied.intersection(node_of)]
    ranks = []
    for is_outdated, slot in sorted(running, reverse=True):
        ranks.append((is_outdated, per_node[node_of[slot]], slot))
        per_node[node_of[slot]] -= 1  # Rank the node's next slot by how crowded the node is once this slot has gone.
    stopped = sorted(occupied.difference(node_of), reverse=True)
    return stopped + [slot for *_, slot in sorted(ranks, reverse=True)]


def _remove_slots(slots: Slots, decisions: Decisions, removed: set[Slot]) -> None:
    """Adds the actions that remove all tasks of the `removed` slots, when a service is scaled down.

    Any actions in `decisions` that would create, start or stop tasks in these slots are dropped.
    """

    def is_obsolete(action: Action) -> bool:
        return isinstance(action, Create | SetDesired) and slot_of_action(action) in removed

    decisions.actions = [action for action in decisions.actions if not is_obsolete(action)]
    reason = "the service is idle" if slots.service.idle_since_unix_ms else "the service was scaled down"
    for slot in sorted(removed):
        decisions.actions += [
            SetDesired(task, task_states.REMOVE, reason)
            for task in slots.all.get(slot, ())
            if task.desired_state < task_states.REMOVE
        ]

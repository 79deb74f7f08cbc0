"""Decides about the tasks of a service that shares its partner's network. See docs/decisions/0089-pods.md.

- Each live task of the partner has one task of the sharer. That decides the sharer's slots, drains and node failures.
- A sharer that fails is replaced on its own, beside the same partner, as its restart policy says.
- It gets the revision that belongs with its partner's task. The owner's rollout replaces the pods.
- Only new limits and constraints roll on their own. A task that cannot take them in place, or needs another node, asks
  for a new pod. The owner's task is then replaced as in a drain.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from orch_manager.control_loops.orchestrator import rolling_update
from orch_manager.control_loops.orchestrator.decisions import (
    Create,
    Decisions,
    ReplacePod,
    ServiceContext,
    SetDesired,
    SetLimits,
    SetPlacement,
)
from orch_manager.control_loops.orchestrator.slot_table import Slots
from orch_manager.control_loops.orchestrator.slots import replacement, start_ready_tasks, with_versions
from orch_manager.releases.pods import revision_beside
from orch_manager.state import task_states
from orch_manager.state.pods import is_open
from orch_manager.store.schema import copy_of
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import slot_of
from orch_model.services.pods import partner_of
from orch_model.services.releases import PAUSED
from orch_model.services.restart import decide_restart
from orch_model.services.revisions import without_candidate
from orch_proto.objects_pb2 import Task


def decide(context: ServiceContext, partners: Sequence[Task]) -> Decisions:
    """Returns the actions that make a sharer follow `partners`, which are all the tasks of its partner."""
    slots, decisions = _own_slots(context), Decisions()
    name = partner_of(context.service.spec.task)
    live = {partner.id: partner for partner in partners if is_open(partner)}
    kept = {slot_of(partner) for partner in partners if partner.desired_state < task_states.REMOVE}
    for task in context.tasks:
        state = task_states.SHUTDOWN if slot_of(task) in kept else task_states.REMOVE
        if task.partner_task_id not in live and task.desired_state < state:
            decisions.actions.append(SetDesired(task, state, f"it follows its partner {name}"))
    service, stable, latest = context.service, Decisions(), Decisions()
    stable_slots = None
    for partner in live.values():
        revision = revision_beside(partner, service)
        if revision is service:
            _follow(slots, partner, latest)
        elif revision is not None:
            stable_slots = stable_slots or Slots(replace(context, service=without_candidate(service)))
            _follow(stable_slots, partner, stable)
    for part in (with_versions(slots, latest), stable.for_stable_revision()):
        decisions.actions += part.actions
        if part.wake_ms is not None:
            decisions.wake_at(part.wake_ms)
    start_ready_tasks(slots, decisions, {item.task.id for item in decisions.actions if isinstance(item, SetDesired)})
    return decisions


def _own_slots(context: ServiceContext) -> Slots:
    """Returns the slots of a sharer. A new pod gets its latest revision, unless its own rollout is paused."""
    service = copy_of(context.service)
    if service.rolls_with_pod or service.update_status.state not in PAUSED:
        service.ClearField("update_status")
    return Slots(replace(context, service=service))


def _follow(slots: Slots, partner: Task, decisions: Decisions) -> None:
    """Keeps one task beside a partner's task."""
    slot, create = slot_of(partner), None
    own = [task for task in slots.all.get(slot, ()) if task.partner_task_id == partner.id]
    live = sorted(filter(task_states.should_run, own), key=lambda task: (task_states.is_serving(task), task.id))
    decisions.actions += [SetDesired(task, task_states.SHUTDOWN, "another task has its slot") for task in live[:-1]]
    if not live:
        if not _is_exhausted(slots, own):
            # Tasks beside another partner stop before that one does, and this partner waits for it if it must.
            is_busy = any(task.partner_task_id in ("", partner.id) for task in slots.stopping(slot, set())) or any(
                not task.partner_task_id for task in slots.live.get(slot, ())
            )
            state = task_states.READY if is_busy else task_states.RUNNING
            create = Create(slot, f"joins its partner {partner.service_name}", state)
    elif task_states.is_terminal(task := live[-1]):
        if task_states.is_delayed(task, slots.context.now_ms):
            decisions.wake_at(task.not_before_unix_ms)  # it was rejected in advance, and the delay still applies
        else:
            create, reason = replacement(slots, slot, task, "")
            decisions.actions.append(SetDesired(task, task_states.SHUTDOWN, reason))
    if create is not None:
        decisions.actions.append(replace(create, partner_task_id=partner.id))


def _is_exhausted(slots: Slots, history: Sequence[Task]) -> bool:
    """Returns whether the last task beside a partner has exited, and the restart policy allows no other."""
    last = task_states.newest(history)
    if last is None or last.spec_version != slots.version_of(slot_of(last)) or not task_states.is_terminal(last):
        return False
    policy, ended_ms = slots.spec.task.restart, last.status.timestamp_unix_ms
    is_final = not decide_restart(last, slots.all[slot_of(last)], policy, ended_ms).restart
    return is_final and last.status.state != task_states.SHUTDOWN


def decide_update(
    context: ServiceContext, owners: Mapping[str, Task]
) -> tuple[Decisions, rolling_update.SetUpdateState | None]:
    """Works like `rolling_update.decide`, but replaces pods. `owners` has the owner's task by each live task's ID."""
    context = replace(context, tasks=[_as_its_pod(task, owners.get(task.id)) for task in context.tasks])
    has_rollout = not context.service.rolls_with_pod
    decisions, change = rolling_update.decide(context) if has_rollout else (Decisions(), None)
    slots, name = Slots(context), context.service.spec.annotations.name
    due = {action.slot for action in decisions.actions if isinstance(action, Create)}
    decisions.actions = [action for action in decisions.actions if isinstance(action, SetLimits | SetPlacement)]
    is_paused = context.service.update_status.state in PAUSED
    for task in (task for task in context.tasks if task.id in owners):
        owner, node = owners[task.id], context.nodes.get(task.node_id)
        has_asked = owner.replaced_for == name
        # A paused or reverted update withdraws its request, so a start-first pod that has not come up is dropped.
        is_updated = has_rollout and slots.is_outdated(task) and not is_paused and (has_asked or slot_of(task) in due)
        lacks_room = task.status.blocked_by_old_task or (has_asked and task.status.state == task_states.PENDING)
        is_misplaced = node is not None and task.slot and first_violated(constraints_of(task.spec), node)
        is_wanted = bool(is_updated or lacks_room or is_misplaced)
        if is_wanted != has_asked and owner.replaced_for in ("", name):
            decisions.actions.append(ReplacePod(owner, name if is_wanted else ""))
    return decisions, change


def _as_its_pod(task: Task, owner: Task | None) -> Task:
    """Shows a task as starting until its whole pod runs, so that an update takes one pod after another."""
    if owner is not None and owner.status.state < task.status.state == task_states.RUNNING:
        task = copy_of(task)
        task.status.state = task_states.STARTING
    return task

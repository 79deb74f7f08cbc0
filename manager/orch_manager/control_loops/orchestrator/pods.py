"""Decides which tasks a sidecar needs. See docs/decisions/0089-pods.md.

A sidecar's task runs in the network namespace of one task of its target, the service that its `network_mode` names. So
it can neither choose its node nor outlive that task, and it follows the target instead of the rules in `slots`.

- Each live task of the target has one task of the sidecar. That decides the sidecar's slots, and what happens to it in
  a drain or a node failure.
- A sidecar's task that fails is replaced on its own, beside the same target task, as its restart policy says.
- A sidecar's task gets the revision that matches its target's task. The main service's rollout replaces whole pods.
- Only new limits and constraints are rolled out by the sidecar alone. A task that cannot take them in place, or that
  needs another node, requests a new pod. The main service's task is then replaced as in a drain.
"""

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
from orch_manager.control_loops.orchestrator.slots import replacement, start_ready_tasks, with_revisions
from orch_manager.releases.pods import revision_beside
from orch_manager.state import task_states
from orch_manager.state.pods import is_open
from orch_manager.store.schema import copy_of
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import slot_of
from orch_model.services.pods import sidecar_target
from orch_model.services.restart import decide_restart
from orch_model.services.revisions import without_new_revision
from orch_model.services.rollouts import forget_update, has_paused_update
from orch_proto.objects_pb2 import Task


def decide(context: ServiceContext, targets: Sequence[Task]) -> Decisions:
    """Returns the actions that keep one task of a sidecar beside each live task of its target service.

    `targets` are all the tasks of the target, including finished ones.
    """
    service = context.service
    slots = _own_slots(context)
    live_targets = {target.id: target for target in targets if is_open(target)}
    kept_slots = {slot_of(target) for target in targets if target.desired_state < task_states.REMOVE}

    decisions = Decisions()
    reason = f"it follows its main service {sidecar_target(service.spec.task)}"
    for task in context.tasks:
        # If the target was scaled down and has lost the slot, the sidecar's task history there is removed too.
        state = task_states.SHUTDOWN if slot_of(task) in kept_slots else task_states.REMOVE
        if task.target_task_id not in live_targets and task.desired_state < state:
            decisions.actions.append(SetDesired(task, state, reason))

    # During a rollout, old and new pods run side by side. Each is healed with its own revision.
    in_new_pods, in_old_pods = Decisions(), Decisions()
    stable_slots = None
    for target in live_targets.values():
        revision = revision_beside(target, service)
        if revision is service:
            _follow(slots, target, in_new_pods)
        elif revision is not None:
            if stable_slots is None:
                stable_slots = Slots(replace(context, service=without_new_revision(service)))
            _follow(stable_slots, target, in_old_pods)
    decisions.extend(with_revisions(slots, in_new_pods))
    decisions.extend(in_old_pods.for_stable_revision())

    shut_down = {action.task.id for action in decisions.actions if isinstance(action, SetDesired)}
    start_ready_tasks(slots, decisions, shut_down)
    return decisions


def _own_slots(context: ServiceContext) -> Slots:
    """Returns a sidecar's tasks grouped by slot, as if no rollout were in progress.

    A new pod therefore gets the sidecar's latest revision. The exception is a sidecar whose own rollout is paused.
    """
    service = copy_of(context.service)
    if service.rollout.rolls_with_pod or not has_paused_update(service):
        forget_update(service)
    return Slots(replace(context, service=service))


def _follow(slots: Slots, target: Task, decisions: Decisions) -> None:
    """Adds the actions that keep exactly one live task of the sidecar beside `target`, a task of its target."""
    slot = slot_of(target)
    own = [task for task in slots.all.get(slot, ()) if task.target_task_id == target.id]
    live = sorted(filter(task_states.should_run, own), key=lambda task: (task_states.is_serving(task), task.id))
    if not live:
        if not _is_exhausted(slots, own):
            state = task_states.READY if _awaits_old_task(slots, target) else task_states.RUNNING
            reason = f"joins its main service {target.service_name}"
            decisions.actions.append(Create(slot, reason, state, target_task_id=target.id))
        return

    *duplicates, task = live
    for duplicate in duplicates:
        decisions.stop(duplicate, "another task has its slot")
    if not task_states.is_terminal(task):
        return
    if task_states.is_delayed(task, slots.context.now_ms):
        # The task was rejected while it was prepared in advance, and its restart delay still applies.
        decisions.wake_at(task.not_before_unix_ms)
        return
    create, reason = replacement(slots, slot, task, eviction="")
    decisions.stop(task, reason)
    if create is not None:
        decisions.actions.append(replace(create, target_task_id=target.id))


def _awaits_old_task(slots: Slots, target: Task) -> bool:
    """Returns whether a sidecar's new task must wait for an old task of the same slot to stop.

    It waits for an old task in the same pod, and for an old task from before the service joined a pod. Tasks in another
    pod do not count. They stop before their own target does, and `target` waits for that if it must.
    """
    slot = slot_of(target)
    if any(task.target_task_id in ("", target.id) for task in slots.stopping(slot, set())):
        return True
    return any(not task.target_task_id for task in slots.live.get(slot, ()))


def _is_exhausted(slots: Slots, history: Sequence[Task]) -> bool:
    """Returns whether a sidecar's last task in a pod has exited, and the restart policy allows no replacement."""
    last = task_states.newest(history)
    if last is None or not task_states.is_terminal(last):
        return False
    slot = slot_of(last)
    if last.spec_version != slots.spec_version_of(slot) or last.status.state == task_states.SHUTDOWN:
        return False  # another revision gets its own attempts, and a task that was stopped has not failed
    return not decide_restart(last, slots.all[slot], slots.spec.task.restart, last.status.timestamp_unix_ms).restart


def decide_update(
    context: ServiceContext, main_tasks: Mapping[str, Task]
) -> tuple[Decisions, rolling_update.UpdateChange | None]:
    """Returns the next actions of a sidecar's update, and its new update status if that has changed.

    This applies `rolling_update.decide`, but requests a whole new pod wherever that would replace a task. `main_tasks`
    maps the ID of each of the sidecar's live tasks to the main service's task in the same pod.
    """
    context = replace(context, tasks=[_as_its_pod(task, main_tasks.get(task.id)) for task in context.tasks])
    has_own_rollout = not context.service.rollout.rolls_with_pod
    decisions, change = Decisions(), None
    if has_own_rollout:
        decisions, change = rolling_update.decide(context)
    # Keep the actions that change a task in place. Where the update would replace a task, the sidecar requests a new
    # pod instead.
    due = decisions.filled_slots()
    decisions.actions = [action for action in decisions.actions if isinstance(action, SetLimits | SetPlacement)]

    slots = Slots(context)
    name = context.service.spec.annotations.name
    # A paused or reverted update withdraws its request, so a start-first pod that has not come up is dropped.
    may_update = has_own_rollout and not has_paused_update(context.service)
    for task in context.tasks:
        main = main_tasks.get(task.id)
        # Leave the pod alone if another sidecar has already requested its replacement.
        if main is None or main.replaced_for not in ("", name):
            continue
        has_asked = main.replaced_for == name
        is_due = has_asked or slot_of(task) in due
        needs_update = may_update and is_due and slots.is_outdated(task)
        wants_new_pod = needs_update or _needs_another_node(task, context, has_asked=has_asked)
        if wants_new_pod != has_asked:
            decisions.actions.append(ReplacePod(main, name if wants_new_pod else ""))
    return decisions, change


def _needs_another_node(task: Task, context: ServiceContext, *, has_asked: bool) -> bool:
    if task.status.blocked_by_old_task:
        return True  # The scheduler sets this flag if the pod fits only on another node.
    if has_asked and task.status.state == task_states.PENDING:
        return True  # Keep the request for a new pod while the task has no node.
    node = context.nodes.get(task.node_id)
    if node is None or not task.slot:  # a global pod cannot move
        return False
    return bool(first_violated(constraints_of(task.spec), node))


def _as_its_pod(task: Task, main: Task | None) -> Task:
    """Returns a sidecar's task, with its state shown as STARTING until the pod's main task is running too.

    This makes a rolling update wait for the whole pod before it continues with the next pod.
    """
    is_pod_starting = main is not None and main.status.state < task_states.RUNNING
    if is_pod_starting and task.status.state == task_states.RUNNING:
        task = copy_of(task)
        task.status.state = task_states.STARTING
    return task

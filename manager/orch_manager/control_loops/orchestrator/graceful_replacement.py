"""Decides how long a task that is due to stop keeps serving. See docs/decisions/0055-graceful-replacement.md.

A task in a graceful replacement keeps running, and getting traffic, until another task can take over. After the order
to stop, it may serve a little longer for a proxy that has not noticed yet.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TypeGuard

from orch_manager.control_loops.orchestrator.decisions import Action, Decisions, ServiceContext, SetDesired
from orch_manager.control_loops.orchestrator.node_drain import eviction_of
from orch_manager.state import task_states
from orch_manager.state.volume_copies import stays_with_volumes
from orch_model.services import restart
from orch_model.services.modes import Slot, concurrent_tasks, is_global, progress_deadline_ms
from orch_model.services.stop_delay import has_polling_proxy
from orch_proto import defaults
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import UpdateOrder


def drains_start_first(context: ServiceContext) -> bool:
    """Returns whether a task that must leave its node gets its replacement before it stops."""
    return context.service.spec.update.order == UpdateOrder.UPDATE_ORDER_START_FIRST


def serving_tasks(context: ServiceContext) -> list[Task]:
    """Returns the tasks that run, are meant to, and can be reached."""
    serving = filter(task_states.is_serving, context.tasks)
    return [task for task in serving if task_states.node_is_up(context.nodes.get(task.node_id))]


def evictions_to_defer(context: ServiceContext, by_slot: Mapping[Slot, Sequence[Task]]) -> dict[str, int]:
    """Returns the tasks that must leave their node but keep serving for now: by ID, the time at which that ends.

    With start-first, each task waits for its replacement. With stop-first behind a polling proxy, the last one waits
    until another slot serves again.
    """
    spec = context.service.spec
    starts_first = drains_start_first(context)
    if not starts_first and not _keeps_last_task(spec):
        return {}
    if is_global(context.service) or stays_with_volumes(spec.task):
        return {}  # no replacement can run on another node
    serving = serving_tasks(context)
    policy = spec.task.restart
    leaving = [task for task in serving if eviction_of(task, context).reason]
    if not leaving or not restart.decide_restart(leaving[0], (), policy, context.now_ms).restart:
        return {}  # there is no replacement to wait for
    if starts_first:
        waiting = [task for task in leaving if _may_come_up(context, by_slot[task.slot], task)]
    elif len(leaving) < len(serving):
        return {}  # another task keeps serving
    else:
        # A task that is already waiting stays the one that waits.
        last = max(leaving, key=lambda task: (task.graceful_replacement_since_unix_ms, task.slot))
        others = (tasks for slot, tasks in by_slot.items() if slot != last.slot)
        is_expected = any(
            any(map(task_states.should_run, tasks)) and _may_come_up(context, tasks, last) for tasks in others
        )
        waiting = [last] if is_expected else []
    deadlines = {task.id: _deadline_ms(context, task) for task in waiting}
    return {task_id: at_ms for task_id, at_ms in deadlines.items() if context.now_ms < at_ms}


def _keeps_last_task(spec: ServiceSpec) -> bool:
    """Returns whether one replica waits for another, so that a polling proxy never gets an empty list of addresses."""
    return has_polling_proxy(spec.annotations.labels) and concurrent_tasks(spec) > 1


def _may_come_up(context: ServiceContext, slot_tasks: Sequence[Task], waiting: Task) -> bool:
    """Returns whether a slot can still get a running task while another task is waiting for that."""
    newest = task_states.newest(slot_tasks)
    if newest is None or newest is waiting or not waiting.graceful_replacement_since_unix_ms:
        return True
    if task_states.is_terminal(newest):
        return restart.decide_restart(newest, slot_tasks, context.service.spec.task.restart, context.now_ms).restart
    return not (newest.status.unschedulable or newest.status.blocked_by_old_task)


def _deadline_ms(context: ServiceContext, task: Task) -> int:
    since_ms = task.graceful_replacement_since_unix_ms or context.now_ms
    if context.nodes[task.node_id].description.stop_reason:
        return since_ms + defaults.SHUTDOWN_REPLACEMENT_MS  # the node keeps the same time, whoever leads
    return max(since_ms, context.leader_since_ms) + progress_deadline_ms(context.service.spec.update)


def delay_for_proxy(context: ServiceContext, decisions: Decisions) -> None:
    """Lets the tasks that these decisions stop serve until a polling proxy has noticed.

    If no task is left to route to, the delay would only prolong the outage.
    """

    def is_stop(action: Action) -> TypeGuard[SetDesired]:
        return isinstance(action, SetDesired) and action.desired_state > task_states.RUNNING

    stopped = {action.task.id for action in filter(is_stop, decisions.actions)}
    serving = {task.id for task in serving_tasks(context)} if stopped else set()
    if serving <= stopped:
        return
    is_proxied = has_polling_proxy(context.service.spec.annotations.labels)
    for position, action in enumerate(decisions.actions):
        if is_stop(action) and action.task.id in serving:
            # The proxy may not have seen yet that a release has changed the labels.
            awaits_proxy = is_proxied or has_polling_proxy(action.task.service_labels)
            decisions.actions[position] = replace(action, awaits_proxy=awaits_proxy)

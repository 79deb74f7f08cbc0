"""Decides how long a task that is due to stop keeps serving. See docs/decisions/0055-graceful-replacement.md.

In a graceful replacement, the old task keeps running and receiving traffic until another task can take over. After it
is told to stop, it may serve a little longer for the sake of a polling proxy, such as Traefik, that has not noticed
yet.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TypeGuard

from orch_manager.control_loops.orchestrator.decisions import Action, Decisions, ServiceContext, SetDesired
from orch_manager.state import task_states
from orch_manager.state.volumes.copies import has_data_on_nodes
from orch_model.services import restart
from orch_model.services.modes import Slot, concurrent_tasks, is_global, progress_deadline_ms
from orch_model.services.stop_delay import has_polling_proxy
from orch_proto import defaults
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import UpdateOrder


def drains_start_first(context: ServiceContext) -> bool:
    """Returns whether the service starts a replacement before it stops a task that must leave its node.

    That is the case if its update order is start-first.
    """
    return context.service.spec.update.order == UpdateOrder.UPDATE_ORDER_START_FIRST


def serving_tasks(context: ServiceContext) -> list[Task]:
    """Returns the service's tasks that can take traffic: running, not told to stop, and on a node that is up."""
    serving = filter(task_states.is_serving, context.tasks)
    return [task for task in serving if task_states.node_is_up(context.nodes.get(task.node_id))]


def evictions_to_defer(context: ServiceContext, by_slot: Mapping[Slot, Sequence[Task]]) -> dict[str, int]:
    """Returns the tasks that must leave their node but keep serving for now, as {task ID: deadline in Unix ms}.

    With start-first, each task waits for its replacement. With stop-first behind a polling proxy such as Traefik, the
    last serving task waits until another slot serves again.
    """
    spec = context.service.spec
    starts_first = drains_start_first(context)
    if not starts_first and not _keeps_last_task(spec):
        return {}
    if is_global(context.service) or has_data_on_nodes(context.service):
        return {}  # no replacement can run on another node
    serving = serving_tasks(context)
    policy = spec.task.restart
    leaving = [task for task in serving if context.eviction_of(task).reason]
    if not leaving or not restart.decide_restart(leaving[0], (), policy, context.now_ms).restart:
        return {}  # there is no replacement to wait for
    if starts_first:
        waiting = [task for task in leaving if _may_come_up(context, by_slot[task.slot], task)]
    elif len(leaving) < len(serving):
        return {}  # another task keeps serving
    else:
        # If a task is already waiting, choose that task again.
        last = max(leaving, key=lambda task: (task.graceful_replacement_since_unix_ms, task.slot))
        others = (tasks for slot, tasks in by_slot.items() if slot != last.slot)
        is_expected = any(
            any(map(task_states.should_run, tasks)) and _may_come_up(context, tasks, last) for tasks in others
        )
        waiting = [last] if is_expected else []
    deadlines = {task.id: _deadline_ms(context, task) for task in waiting}
    return {task_id: at_ms for task_id, at_ms in deadlines.items() if context.now_ms < at_ms}


def _keeps_last_task(spec: ServiceSpec) -> bool:
    """Returns whether a drain must keep the service's last serving task until another replica is up.

    This applies to a service with several replicas behind a polling proxy such as Traefik, so that the proxy never gets
    an empty list of addresses.
    """
    return has_polling_proxy(spec.annotations.labels) and concurrent_tasks(spec) > 1


def _may_come_up(context: ServiceContext, slot_tasks: Sequence[Task], waiting: Task) -> bool:
    """Returns whether a slot can still get a running task, so that the old task `waiting` should keep waiting."""
    newest = task_states.newest(slot_tasks)
    if newest is None or newest is waiting or not waiting.graceful_replacement_since_unix_ms:
        return True
    if task_states.is_terminal(newest):
        return restart.decide_restart(newest, slot_tasks, context.service.spec.task.restart, context.now_ms).restart
    return not (newest.status.unschedulable or newest.status.blocked_by_old_task)


def _deadline_ms(context: ServiceContext, task: Task) -> int:
    since_ms = task.graceful_replacement_since_unix_ms or context.now_ms
    if context.nodes[task.node_id].description.stop_reason:
        # The node that is shutting down applies the same timeout, so a leader change does not extend it.
        return since_ms + defaults.SHUTDOWN_REPLACEMENT_MS
    return max(since_ms, context.leader_since_ms) + progress_deadline_ms(context.service.spec.update)


def delay_for_proxy(context: ServiceContext, decisions: Decisions) -> None:
    """Marks the stop actions in `decisions` so that their tasks keep serving until a polling proxy has noticed.

    This applies to services behind a proxy such as Traefik, which polls for the addresses of tasks. Nothing is marked
    if no other task would be left to route to, because the delay would only prolong the outage.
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

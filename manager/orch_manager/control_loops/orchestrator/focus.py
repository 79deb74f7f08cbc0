"""Narrows the decisions about a service to the slots that may need one, so that their cost does not grow with its size.

A slot is at rest if it has one live task, on a node where that can stay, and `slots.decide` has no action or timer for
it. It is left out of the context until one of its tasks or its node changes. Slots at rest are either done, or queued:
they wait for their turn in an update, or for their task to come up and last. The context keeps the first few queued
slots, which provide the next batch and the timers, and one that is done, which shows that the service still serves.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final

from orch_manager.control_loops.orchestrator import outcomes, rolling_update
from orch_manager.control_loops.orchestrator.decisions import ServiceContext
from orch_manager.control_loops.orchestrator.node_drain import eviction_reason
from orch_manager.control_loops.orchestrator.slots import desired_replicas, is_eligible
from orch_manager.state import task_states
from orch_model.services.canary import has_canary
from orch_model.services.modes import Slot, is_global, is_job, is_standalone
from orch_proto.objects_pb2 import Service, Task

#: The queued slots that the context has in addition to an update's next batch.
_QUEUED_SHOWN: Final = 8
#: The fields of a service that decide whether a slot is at rest.
_BASIS: Final = ("spec", "spec_version", "update_status", "waits_for", "idle_since_unix_ms", "pending_delete")


def can_focus(service: Service) -> bool:
    """Returns whether a service's slots are independent of each other."""
    is_held = service.waits_for or has_canary(service) or service.update_status.state in rolling_update.PAUSED
    return not (is_held or is_job(service) or is_standalone(service))


def keeps_focus(old: Service, new: Service) -> bool:
    """Returns whether the slots that were at rest before a change to their service still are."""
    return all(getattr(old, name) == getattr(new, name) for name in _BASIS)


class Focus:
    """The slots of one service, sorted by whether they are at rest. They all begin as changed."""

    def __init__(self, slots: Iterable[Slot]) -> None:
        #: The slots that are not known to be at rest. The owner adds those whose tasks or node change.
        self.changed = set(slots)
        self._queued: set[Slot] = set()
        self._done: set[Slot] = set()

    def narrow(self, context: ServiceContext, tasks_of: Callable[[Slot], Sequence[Task]]) -> ServiceContext | None:
        """Adds the tasks that matter to a context without any. Returns None if the decisions need all tasks."""
        service, config = context.service, rolling_update.effective_config(context)
        is_rolling = service.update_status.state in rolling_update.ROLLING
        shown = {slot: tasks_of(slot) for slot in self.changed}
        shown = {slot: tasks for slot, tasks in shown.items() if self._sort(slot, tasks, context) is self.changed}
        batch = rolling_update.batch_size(config, outdated=len(self._queued), in_flight=0) if is_rolling else 0
        queued = ((slot, tasks_of(slot)) for slot in sorted(self._queued))
        undone = (entry for entry in queued if self._sort(*entry, context) is not self._done)
        shown.update(islice(undone, batch + _QUEUED_SHOWN))
        shown.update({slot: tasks_of(slot) for slot in islice(self._done, 1)})
        tasks = [task for slot in sorted(shown) for task in shown[slot]]
        live = [task for task in tasks if task_states.should_run(task)]
        resting = (self._queued | self._done).difference(shown)
        occupied = len(resting) + len({task.slot for task in tasks if task.desired_state < task_states.REMOVE})
        if is_rolling:
            needs_all = not self._queued  # the update may be complete
        else:
            is_unproven = not self._done and bool(self.changed or service.update_status.state)
            is_outdated = (task.spec_version != service.spec_version or task_states.limits_error(task) for task in live)
            needs_all = (is_unproven and bool(resting)) or any(is_outdated)
        if (
            needs_all
            or (not is_global(service) and occupied > desired_replicas(service))
            or any(task.spec.placement != service.spec.task.placement for task in live)
        ):
            return None
        nodes = context.nodes
        if is_global(service):
            nodes = {key: node for key in map(str, shown) if (node := context.nodes.get(key))}
        return replace(context, tasks=tasks, nodes=nodes, resting=resting, resting_done=max(0, len(self._done) - 1))

    def _sort(self, slot: Slot, tasks: Sequence[Task], context: ServiceContext) -> set[Slot] | None:
        """Moves a slot to the set where it belongs, and returns that. A slot that does not count is in none."""
        for group in (self.changed, self._queued, self._done):
            group.discard(slot)
        live = [task for task in tasks if task_states.should_run(task)]
        if isinstance(slot, str) and not ((node := context.nodes.get(slot)) and is_eligible(context.service, node)):
            found = self.changed if live else None
        elif len(live) == 1 and _can_rest(live[0], context):
            found = self._group_of(live[0], tasks, context)
        else:
            found = self.changed if tasks or isinstance(slot, str) else None
        if found is not None:
            found.add(slot)
        return found

    def _group_of(self, task: Task, history: Sequence[Task], context: ServiceContext) -> set[Slot]:
        version, config = context.service.spec_version, rolling_update.effective_config(context)
        has_failed = any(task_states.has_failed(other) and other.spec_version == version for other in history)
        if context.service.update_status.state in rolling_update.ROLLING:
            if has_failed or not task_states.is_serving(task):
                return self.changed
            if task.spec_version != version:
                return self._queued
            is_over = context.now_ms >= rolling_update.up_since_ms(task) + config.delay_ms
            return self._done if is_over else self.changed
        if task.spec_version != version:
            return self.changed
        if outcomes.has_lasted(task, config, context.now_ms):
            return self._done
        return self.changed if has_failed else self._queued


def _can_rest(task: Task, context: ServiceContext) -> bool:
    return (
        task.status.state <= task_states.RUNNING == task.desired_state
        and not (task.handover_since_unix_ms or task_states.awaits_limits(task) or task_states.limits_error(task))
        and task.spec.placement == context.service.spec.task.placement
        and not any(eviction_reason(task, context))
    )

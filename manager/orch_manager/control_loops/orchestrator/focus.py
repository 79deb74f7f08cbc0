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
from orch_model.services.modes import Slot, is_global, is_job, is_standalone, slot_of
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
        self._changed = set(slots)
        self._queued: set[Slot] = set()
        self._done: set[Slot] = set()
        #: Those that are done and have a failure in their history, which the service's outcome depends on.
        self._recovered: set[Slot] = set()

    @property
    def changed_count(self) -> int:
        """How many slots are not known to be at rest."""
        return len(self._changed)

    def touch(self, slot: Slot) -> None:
        """Notes that a task of a slot, or its node, has changed."""
        for group in (self._queued, self._done, self._recovered):
            group.discard(slot)
        self._changed.add(slot)

    def narrow(self, context: ServiceContext, tasks_of: Callable[[Slot], Sequence[Task]]) -> ServiceContext | None:
        """Adds the tasks that matter to a context without any. Returns None if the decisions need all tasks."""
        service, config = context.service, rolling_update.effective_config(context)
        is_rolling = service.update_status.state in rolling_update.ROLLING
        changed, self._changed = self._changed, set()
        shown = {slot: tasks for slot in changed if self._sort(slot, tasks := tasks_of(slot), context)}
        limit = len(shown) + _QUEUED_SHOWN
        limit += rolling_update.batch_size(config, outdated=len(self._queued), in_flight=0) if is_rolling else 0
        for slot in sorted(self._queued):
            tasks = tasks_of(slot)
            if not is_rolling and outcomes.has_lasted(_live(tasks)[0], config, context.now_ms):
                self._queued.remove(slot)
                self._done.add(slot)
                continue
            shown[slot] = tasks
            if len(shown) == limit:
                break
        shown.update({slot: tasks_of(slot) for slot in islice(self._recovered or self._done, 1)})
        tasks = [task for slot in sorted(shown) for task in shown[slot]]
        resting = (self._queued | self._done).difference(shown)
        if not self._is_enough(service, tasks, len(resting)):
            return None
        nodes = context.nodes
        if is_global(service):
            nodes = {key: node for key in map(str, shown) if (node := context.nodes.get(key))}
        return replace(context, tasks=tasks, nodes=nodes, resting=resting, resting_done=max(0, len(self._done) - 1))

    def _is_enough(self, service: Service, tasks: Sequence[Task], resting: int) -> bool:
        """Returns whether these tasks, and the number of other slots, lead to the same decisions as all tasks."""
        live, state = _live(tasks), service.update_status.state
        occupied = resting + len({task.slot for task in tasks if task.desired_state < task_states.REMOVE})
        if not is_global(service) and occupied > desired_replicas(service):
            return False  # scaling down compares all slots
        if any(task.spec.placement != service.spec.task.placement for task in live):
            return False  # so does a limit on the replicas per node
        if state in rolling_update.ROLLING:
            return bool(self._queued)  # otherwise the update may be complete
        if any(task.spec_version != service.spec_version or task_states.limits_error(task) for task in live):
            return False
        return bool(self._done) or not (self._changed or state)  # it may matter whether any queued slot serves

    def _sort(self, slot: Slot, tasks: Sequence[Task], context: ServiceContext) -> bool:
        """Files a slot that has changed. Returns whether it is not at rest. One that does not count is forgotten."""
        live, is_node = _live(tasks), isinstance(slot, str)
        if is_node and not ((node := context.nodes.get(str(slot))) and is_eligible(context.service, node)):
            group = self._changed if live else set()
        elif len(live) == 1 and _can_rest(live[0], context):
            group = self._group_of(live[0], tasks, context)
        else:
            group = self._changed if tasks or is_node else set()
        group.add(slot)
        return group is self._changed

    def _group_of(self, task: Task, history: Sequence[Task], context: ServiceContext) -> set[Slot]:
        version, config = context.service.spec_version, rolling_update.effective_config(context)
        has_failed = any(task_states.has_failed(other) and other.spec_version == version for other in history)
        if context.service.update_status.state in rolling_update.ROLLING:
            if has_failed or not task_states.is_serving(task):
                return self._changed
            if task.spec_version != version:
                return self._queued
            is_over = context.now_ms >= rolling_update.up_since_ms(task) + config.delay_ms
            return self._done if is_over else self._changed
        if task.spec_version != version:
            return self._changed
        if outcomes.has_lasted(task, config, context.now_ms):
            if has_failed:
                self._recovered.add(slot_of(task))
            return self._done
        return self._changed if has_failed else self._queued


def _live(tasks: Iterable[Task]) -> list[Task]:
    return list(filter(task_states.should_run, tasks))


def _can_rest(task: Task, context: ServiceContext) -> bool:
    return (
        task.status.state <= task_states.RUNNING == task.desired_state
        and not (task.handover_since_unix_ms or task_states.awaits_limits(task) or task_states.limits_error(task))
        and task.spec.placement == context.service.spec.task.placement
        and not any(eviction_reason(task, context))
    )

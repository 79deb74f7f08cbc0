"""Narrows the decisions about a service to the slots that may need one, so that their cost does not grow with its size.

A slot is at rest if it has one live task, on a node where that can stay, and `slots.decide` has no action or timer for
it. It is left out of the context until one of its tasks or its node changes. Slots at rest are either done, or queued:
they wait for their turn in an update, or for their task to come up and last. The context keeps the first few queued
slots, which provide the next batch and the timers, and one that is done, which shows that the service still serves.

The same goes for a job, whose slots are queued while they run and done when they have ended for good, and for an
update that is paused or held at its canaries, whose queued slots serve the previous version.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final

from orch_manager.control_loops.orchestrator import rolling_update, stable_version
from orch_manager.control_loops.orchestrator.decisions import ServiceContext
from orch_manager.control_loops.orchestrator.node_drain import eviction_reason
from orch_manager.control_loops.orchestrator.slot_table import desired_replicas, is_eligible
from orch_manager.control_loops.scheduler.filters import Requirements, meets_placement
from orch_manager.releases.first_batch import monitored_until_ms
from orch_manager.releases.slots import is_held
from orch_manager.state import task_states
from orch_model.services.canary import has_canary
from orch_model.services.job_completions import SlotState, current_run
from orch_model.services.modes import Slot, is_global, is_job, is_scheduled, is_standalone
from orch_model.services.moves import is_moving
from orch_model.services.pods import is_pod_release, partner_of
from orch_model.services.releases import PAUSED, ROLLING, UNFINISHED, effective_config
from orch_model.services.revisions import belongs_to, is_waiting
from orch_model.services.verdict import has_lasted
from orch_proto.objects_pb2 import Service, Task

#: The queued slots that the context has while no update is replacing them.
_QUEUED_SHOWN: Final = 8
#: The fields of a service that decide whether a slot is at rest.
_BASIS: Final = ("spec", "spec_version", "update_status", "idle_since_unix_ms", "pending_delete", "is_skipped")


def can_focus(service: Service) -> bool:
    """Returns whether a service's slots are independent of each other."""
    if is_waiting(service) or service.is_skipped or stable_version.changes_nodes(service):
        return False
    if is_pod_release(service) and service.update_status.state in ROLLING:
        return False  # a sharer can fail a slot whose own task is at rest
    return not (is_standalone(service) or is_scheduled(service) or partner_of(service.spec.task))


def keeps_focus(old: Service, new: Service) -> bool:
    """Returns whether the slots that were at rest before a change to their service still are."""
    is_same = all(getattr(old, name) == getattr(new, name) for name in _BASIS)
    return is_same and is_waiting(old) == is_waiting(new)


class Focus:
    """The slots of one service, sorted by whether they are at rest. They all begin as changed."""

    def __init__(self, slots: Iterable[Slot]) -> None:
        self._changed = set(slots)
        self._queued: set[Slot] = set()
        self._done: set[Slot] = set()
        #: A job's slots that are at rest after a failure. Its outcome depends on them.
        self._troubled: set[Slot] = set()

    @property
    def changed_count(self) -> int:
        """How many slots are not known to be at rest."""
        return len(self._changed)

    def touch(self, slot: Slot) -> None:
        """Notes that a task of a slot, or its node, has changed."""
        for group in (self._queued, self._done, self._troubled):
            group.discard(slot)
        self._changed.add(slot)

    def narrow(self, context: ServiceContext, tasks_of: Callable[[Slot], Sequence[Task]]) -> ServiceContext | None:
        """Adds the tasks that matter to a context without any. Returns None if the decisions need all tasks."""
        service = context.service
        file = self._file_job_slot if is_job(service) else self._file_slot
        changed, self._changed = self._changed, set()
        shown: dict[Slot, Sequence[Task]] = {}
        for slot in changed:
            tasks = tasks_of(slot)
            file(slot, tasks, context)
            if slot in self._changed:
                shown[slot] = tasks
        if is_job(service):
            shown.update({slot: tasks_of(slot) for slot in islice(self._troubled, 1)})
            narrowed = self._with(context, shown, done=len(self._done) - len(self._done.intersection(shown)))
            return replace(narrowed, resting_active=len(self._queued) - len(self._queued.intersection(shown)))
        shown.update(self._first_queued(context, tasks_of))
        shown.update({slot: tasks_of(slot) for slot in islice(self._done, 1)})
        narrowed = self._with(context, shown, done=max(0, len(self._done) - 1))
        if has_canary(service):
            narrowed = replace(narrowed, resting_done=len(narrowed.resting))
        return narrowed if self._is_enough(service, narrowed.tasks, len(narrowed.resting)) else None

    def _first_queued(
        self, context: ServiceContext, tasks_of: Callable[[Slot], Sequence[Task]]
    ) -> dict[Slot, Sequence[Task]]:
        """Returns the queued slots that the next decision may choose. On the way, it files those that have lasted."""
        service, limit = context.service, _QUEUED_SHOWN
        if service.update_status.state in ROLLING and not has_canary(service):
            limit = 1  # beyond the next batch, one slot shows that the update has more to do
        if has_canary(service):
            limit += service.spec.canary.replicas
        if service.update_status.state in ROLLING:
            limit += rolling_update.batch_size(effective_config(service), outdated=len(self._queued), in_flight=0)
        only_needs_time = service.update_status.state not in UNFINISHED
        first: dict[Slot, Sequence[Task]] = {}
        for slot in sorted(self._queued):
            tasks = tasks_of(slot)
            if only_needs_time and has_lasted(_live(tasks)[0], service, context.now_ms):
                self._queued.remove(slot)
                self._done.add(slot)
                continue
            first[slot] = tasks
            if len(first) == limit:
                break
        return first

    def _with(self, context: ServiceContext, shown: dict[Slot, Sequence[Task]], *, done: int) -> ServiceContext:
        tasks, nodes = [task for slot in sorted(shown) for task in shown[slot]], context.nodes
        resting = self._queued.union(self._done, self._troubled)
        resting.difference_update(shown)
        if is_global(context.service):
            nodes = {key: node for key in map(str, shown) if (node := context.nodes.get(key))}
        return replace(context, tasks=tasks, nodes=nodes, resting=resting, resting_done=done)

    def _is_enough(self, service: Service, tasks: Sequence[Task], resting: int) -> bool:
        """Returns whether these tasks, and the number of other slots, lead to the same decisions as all tasks."""
        live, state = _live(tasks), service.update_status.state
        occupied = resting + len({task.slot for task in tasks if task.desired_state < task_states.REMOVE})
        if not is_global(service) and occupied > desired_replicas(service):
            return False  # scaling down compares all slots
        is_misplaced = any(task.spec.placement != service.spec.task.placement for task in live)
        if is_misplaced and service.spec.task.placement.max_replicas_per_node:
            return False  # so does a new limit on the replicas per node
        if has_canary(service):  # additional canaries split the service in two
            return is_held(service) and len(self._queued) > max(1, service.spec.canary.replicas)
        if state in UNFINISHED:
            return bool(self._queued) or state in PAUSED  # otherwise the update may be complete
        if is_misplaced or any(
            task.spec_version != service.spec_version or task_states.limits_error(task) for task in live
        ):
            return False
        return bool(self._done) or not (self._changed or state)  # it may matter whether any queued slot serves

    def _file_slot(self, slot: Slot, tasks: Sequence[Task], context: ServiceContext) -> None:
        """Puts a slot that has changed into its group. One that no longer counts is forgotten."""
        live, is_node = _live(tasks), isinstance(slot, str)
        if is_node and not _is_eligible_node(slot, context):
            if live:
                self._changed.add(slot)
        elif len(live) == 1 and _can_rest(live[0], context):
            self._group_of(live[0], tasks, context).add(slot)
        elif is_node or (tasks and not _is_given_up(tasks, context.service)):
            self._changed.add(slot)

    def _file_job_slot(self, slot: Slot, tasks: Sequence[Task], context: ServiceContext) -> None:
        """Does the same for a job. A slot with nothing but stopped tasks of earlier runs is as good as empty."""
        service, live = context.service, _live(tasks)
        run = current_run(service, tasks).get(slot)
        if isinstance(slot, int) and slot > service.spec.mode.replicated_job.total_completions:
            if tasks:
                self._changed.add(slot)
        elif run is None:
            if _is_eligible_node(slot, context) or live or not all(map(task_states.is_stopped, tasks)):
                self._changed.add(slot)
        elif run.state is SlotState.ACTIVE and len(live) == 1 and _can_rest(run.task, context):
            self._queued.add(slot)
        elif run.state is SlotState.COMPLETED and not live:
            self._done.add(slot)
        elif run.state is SlotState.FAILED and not live:
            self._troubled.add(slot)
        else:
            self._changed.add(slot)
        if run and run.task.restart_count > 1 and slot not in self._changed:
            self._troubled.add(slot)

    def _group_of(self, task: Task, history: Sequence[Task], context: ServiceContext) -> set[Slot]:
        service, config = context.service, effective_config(context.service)
        version, is_placed = service.spec_version, task.spec.placement == service.spec.task.placement
        has_failed = any(task_states.has_failed(other) and other.spec_version == version for other in history)
        is_over = context.now_ms >= rolling_update.up_since_ms(task) + config.delay_ms
        if _is_stopped(service):
            return self._held_group_of(task, service) if task_states.is_serving(task) and is_over else self._changed
        if service.update_status.state in ROLLING:
            is_sound = task_states.is_serving(task) and not has_failed
            if is_sound and (task.spec_version != version or not (is_placed or _may_stay(task, context))):
                return self._queued
            # A slot that is done tells the update that its first batch has passed.
            has_passed = bool(self._done) or context.now_ms >= monitored_until_ms(task, service, context.heartbeats)
            return self._done if is_sound and is_over and is_placed and has_passed else self._changed
        if task.spec_version != version or not is_placed:
            return self._changed
        if has_lasted(task, service, context.now_ms):
            return self._done
        return self._changed if task.restart_count else self._queued

    def _held_group_of(self, task: Task, service: Service) -> set[Slot]:
        if belongs_to(task, service.previous) and task.spec_version != service.spec_version:
            return self._queued
        return self._changed if has_canary(service) else self._done


def _is_stopped(service: Service) -> bool:
    return has_canary(service) or service.update_status.state in PAUSED


def _is_eligible_node(slot: Slot, context: ServiceContext) -> bool:
    node = context.nodes.get(str(slot))
    return node is not None and is_eligible(context.service, node)


def _may_stay(task: Task, context: ServiceContext) -> bool:
    return meets_placement(Requirements.from_task(Task(spec=context.service.spec.task)), context.nodes[task.node_id])


def _is_given_up(tasks: Sequence[Task], service: Service) -> bool:
    """Returns whether scaling down has removed a slot that will not be filled again, and has no say in the outcome."""
    ends = (task_states.COMPLETE, task_states.FAILED, task_states.REJECTED)
    is_removed = all(task.desired_state == task_states.REMOVE and task.status.state not in ends for task in tasks)
    return is_removed and tasks[0].slot > desired_replicas(service)


def _live(tasks: Iterable[Task]) -> list[Task]:
    return list(filter(task_states.should_run, tasks))


def _can_rest(task: Task, context: ServiceContext) -> bool:
    placement = context.service.spec.task.placement
    return (
        task.status.state <= task_states.RUNNING == task.desired_state
        and not (task.handover_since_unix_ms or task_states.awaits_limits(task) or task_states.limits_error(task))
        and (not placement.max_replicas_per_node or task.spec.placement == placement)
        and not (is_moving(task) or any(eviction_reason(task, context)))
    )

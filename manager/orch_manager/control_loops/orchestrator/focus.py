"""Speeds up the reconciliation of large services by limiting it to the slots that may need a decision.

When one task of 10,000 changes, reading them all again would make every status report as costly as a deploy. So the
decision functions get the tasks of a sample of the slots, and only a count of the other slots. This is purely an
optimisation: the sample must lead to the same decisions as all tasks, which tests/simulation/scale/test_scale_loops.py
checks. Whenever that is not certain, the decision functions get all tasks.

A slot is *at rest* if it has one live task, that task can stay on its node, and `slots.decide` has no action or timer
for the slot. The slot keeps its `_Group` until one of its tasks or its node changes. The sample contains:

- every slot that is not at rest;
- the first few queued slots, which provide an update's next batch and the timers;
- one slot that is done, which shows that the service still serves.

A job's sample contains only one of the slots at rest: a slot that has failed, which the rollout status needs.
"""

import enum
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from itertools import islice
from operator import attrgetter
from typing import Final

from orch_manager.control_loops.orchestrator import rolling_update, stable_revision, update_progress
from orch_manager.control_loops.orchestrator.decisions import ServiceContext
from orch_manager.control_loops.orchestrator.slot_table import desired_replicas, is_eligible
from orch_manager.releases.first_batch import monitored_until_ms
from orch_manager.releases.revision_choice import is_paused_or_at_canaries
from orch_manager.scheduling.filters import Requirements, meets_placement
from orch_manager.state import task_states
from orch_model.services.canary import has_canary
from orch_model.services.job_completions import SlotState, current_run
from orch_model.services.modes import Slot, is_global, is_job, is_scheduled, is_standalone, is_stopped
from orch_model.services.pods import is_pod_release, sidecar_target
from orch_model.services.rebalance_moves import is_moving
from orch_model.services.releases import effective_config
from orch_model.services.restart import EXIT_STATES
from orch_model.services.revisions import belongs_to, is_waiting
from orch_model.services.rollout_status import has_lasted
from orch_model.services.rollouts import has_paused_update, has_running_update, has_unfinished_update, update_state
from orch_proto.objects_pb2 import Service, Task

#: How many queued slots the sample includes while no update is replacing them.
_QUEUED_SHOWN: Final = 8
#: The fields of a service that decide whether a slot is at rest.
_BASIS: Final = attrgetter(
    "spec",
    "spec_version",
    "rollout.update",
    "idle_since_unix_ms",
    "stopped_since_unix_ms",
    "pending_delete",
    "rollout.is_skipped",
)

type _TasksOf = Callable[[Slot], Sequence[Task]]
type _Sample = dict[Slot, Sequence[Task]]


class _Group(enum.Enum):
    """The category of a slot, which determines whether the orchestrator must read its tasks or only count the slot."""

    #: The slot is not at rest, so it is included in every sample.
    CHANGED = enum.auto()
    #: At rest, but not done yet. What remains depends on the service:
    #:
    #: - during an update, its outdated task must be replaced;
    #: - outside an update, its task must come up and last;
    #: - in a job, its task must complete.
    QUEUED = enum.auto()
    #: The slot's task works, and no update needs to replace it. In a job, the task has completed.
    DONE = enum.auto()
    #: A job's slot that has failed permanently.
    FAILED = enum.auto()
    #: The slot has nothing that could affect a decision, and is not counted.
    FORGOTTEN = enum.auto()


def can_focus(service: Service) -> bool:
    """Returns whether a service can be reconciled from a sample of its slots, because its slots are independent."""
    is_inactive = is_waiting(service) or service.rollout.is_skipped or is_stopped(service)
    if is_inactive or stable_revision.changes_nodes(service):
        return False
    if is_pod_release(service) and has_running_update(service):
        return False  # A sidecar can fail a slot even while the main service's task in that slot is at rest.
    return not (is_standalone(service) or is_scheduled(service) or sidecar_target(service.spec.task))


def keeps_focus(old: Service, new: Service) -> bool:
    """Returns whether a service's `Focus` is still valid after the service has changed from `old` to `new`.

    It is valid if no field has changed that decides whether a slot needs a decision.
    """
    is_same = _BASIS(old) == _BASIS(new) and has_paused_update(old) == has_paused_update(new)
    return is_same and is_waiting(old) == is_waiting(new)


class Focus:
    """Tracks which slots of one service need the orchestrator's attention, and which are at rest and can be skipped.

    Every slot starts out as changed, so the first reconciliation reads them all.
    """

    def __init__(self, slots: Iterable[Slot]) -> None:
        self._changed = set(slots)
        self._queued: set[Slot] = set()
        self._done: set[Slot] = set()
        #: A job's slots that have failed permanently. The sample includes one of them for the rollout status.
        self._failed: set[Slot] = set()

    @property
    def changed_count(self) -> int:
        """The number of slots that have changed or still need a decision, and so must be read again."""
        return len(self._changed)

    def touch(self, slot: Slot) -> None:
        """Marks a slot as changed, so that the next reconciliation reads it.

        Called when its task or node has changed.
        """
        for group in (self._queued, self._done, self._failed):
            group.discard(slot)
        self._changed.add(slot)

    def narrow(self, context: ServiceContext, tasks_of: _TasksOf) -> ServiceContext | None:
        """Returns a copy of `context` with the tasks of only those slots that the next decisions need.

        `context` comes without tasks, and `tasks_of` returns the tasks of a slot. The result is None if a sample is not
        enough, and the decisions need all the service's tasks.
        """
        sample = self._sort_changed(context, tasks_of)
        if is_job(context.service):
            sample.update(_one_of(self._failed, tasks_of))
            done = len(self._done) - len(self._done.intersection(sample))
            active = len(self._queued) - len(self._queued.intersection(sample))
            return replace(self._with_sample(context, sample, done=done), resting_active=active)

        sample.update(self._first_queued(context, tasks_of))
        sample.update(_one_of(self._done, tasks_of))
        narrowed = self._with_sample(context, sample, done=max(0, len(self._done) - 1))
        # Until the canary is promoted, the queued slots already have the right revision.
        if has_canary(context.service):
            narrowed = replace(narrowed, resting_done=len(narrowed.resting))
        return narrowed if self._is_enough(narrowed) else None

    def _sort_changed(self, context: ServiceContext, tasks_of: _TasksOf) -> _Sample:
        """Classifies each changed slot into its `_Group`, and returns the tasks of the slots not at rest."""
        changed = self._changed
        self._changed = set()
        unsettled: _Sample = {}
        for_job = is_job(context.service)
        for slot in changed:
            tasks = tasks_of(slot)
            if for_job:
                group = _group_in_job(slot, tasks, context)
            else:
                group = _group_in_service(slot, tasks, context, has_done=bool(self._done))
            if group is _Group.CHANGED:
                self._changed.add(slot)
                unsettled[slot] = tasks
                continue
            if group is _Group.QUEUED:
                self._queued.add(slot)
            elif group is _Group.DONE:
                self._done.add(slot)
            elif group is _Group.FAILED:
                self._failed.add(slot)
        return unsettled

    def _first_queued(self, context: ServiceContext, tasks_of: _TasksOf) -> _Sample:
        """Returns the tasks of the first few queued slots, by slot. An update takes its next batch from these slots."""
        service = context.service
        limit = self._queued_needed(service)
        only_needs_time = not has_unfinished_update(service)
        first: _Sample = {}
        for slot in sorted(self._queued):
            tasks = tasks_of(slot)
            # No store event says that a task has run long enough to count as working, so that is checked here.
            if only_needs_time and has_lasted(_live(tasks)[0], service, context.now_ms):
                self._queued.remove(slot)
                self._done.add(slot)
                continue
            first[slot] = tasks
            if len(first) == limit:
                break
        return first

    def _queued_needed(self, service: Service) -> int:
        is_rolling = has_running_update(service)
        batch = 0
        if is_rolling:
            batch = rolling_update.batch_size(effective_config(service), outdated=len(self._queued), in_flight=0)
        if has_canary(service):
            return _QUEUED_SHOWN + service.spec.canary.replicas + batch
        if is_rolling:
            return batch + 1  # one more slot shows that the update has more to do
        return _QUEUED_SHOWN

    def _with_sample(self, context: ServiceContext, sample: _Sample, *, done: int) -> ServiceContext:
        tasks = [task for slot in sorted(sample) for task in sample[slot]]
        resting = self._queued.union(self._done, self._failed)
        resting.difference_update(sample)
        nodes = context.nodes
        # Leave out the nodes of the omitted slots too, or those nodes would seem to need a task.
        if is_global(context.service):
            nodes = {key: node for key in map(str, sample) if (node := context.nodes.get(key))}
        return replace(context, tasks=tasks, nodes=nodes, resting=resting, resting_done=done)

    def _is_enough(self, narrowed: ServiceContext) -> bool:
        """Returns whether the sample of slots in `narrowed` is sure to lead to the same decisions as all tasks."""
        service = narrowed.service
        live = _live(narrowed.tasks)
        if _may_have_surplus(narrowed, live):
            return False  # Choosing which tasks to stop requires comparing all slots.
        if has_canary(service):
            # The queued slots run the stable revision, and need no decision only while the rollout is paused or in its
            # canary phase. If the queued slots outnumber the canaries, the canaries simply take over some of them.
            # Otherwise the canaries may run in additional slots, and `stable_revision.split` needs all tasks to
            # reconcile the two revisions separately.
            return is_paused_or_at_canaries(service) and len(self._queued) > max(1, service.spec.canary.replicas)
        if has_unfinished_update(service):
            # With no queued slot left, a running update may be complete.
            return bool(self._queued) or has_paused_update(service)
        return self._is_enough_outside_update(service, live)

    def _is_enough_outside_update(self, service: Service, live: Sequence[Task]) -> bool:
        has_outdated = any(task.spec_version != service.spec_version or task_states.limits_error(task) for task in live)
        if has_outdated or _has_old_placement(service, live):
            return False  # `rolling_update` replaces such tasks outside an update too, and measures all slots for that
        # A decision about a changed slot may ask whether another slot serves, as `graceful_replacement` does before the
        # last task leaves its node. A done slot in the sample answers that. Without a done slot, the only slot that
        # serves may be a queued slot that was left out. That is harmless in a new service whose tasks all just need
        # time.
        is_only_starting = not self._changed and not update_state(service)
        return bool(self._done) or is_only_starting


def _may_have_surplus(narrowed: ServiceContext, live: Sequence[Task]) -> bool:
    """Returns whether a service may have too many tasks, after scaling down or a change to its per-node limit."""
    service = narrowed.service
    occupied = {task.slot for task in narrowed.tasks if task.desired_state < task_states.REMOVE}
    if not is_global(service) and len(occupied) + len(narrowed.resting) > desired_replicas(service):
        return True
    return bool(service.spec.task.placement.max_replicas_per_node) and _has_old_placement(service, live)


def _has_old_placement(service: Service, tasks: Sequence[Task]) -> bool:
    return any(task.spec.placement != service.spec.task.placement for task in tasks)


def _one_of(slots: set[Slot], tasks_of: _TasksOf) -> _Sample:
    return {slot: tasks_of(slot) for slot in islice(slots, 1)}


# ---- the group of a slot -----------------------------------------------------------------------------


def _group_in_service(slot: Slot, tasks: Sequence[Task], context: ServiceContext, *, has_done: bool) -> _Group:
    """Classifies a slot of a service that is not a job.

    `has_done` says whether another of its slots is already DONE.
    """
    live = _live(tasks)
    is_node = isinstance(slot, str)
    if is_node and not _is_eligible_node(slot, context):
        return _Group.CHANGED if live else _Group.FORGOTTEN
    if len(live) == 1 and _can_rest(live[0], context):
        return _group_of_task(live[0], tasks, context, has_done=has_done)
    if is_node:
        return _Group.CHANGED  # an eligible node needs a task, even if it never had one
    if not tasks or _is_given_up(tasks, context.service):
        return _Group.FORGOTTEN
    return _Group.CHANGED


def _group_of_task(task: Task, history: Sequence[Task], context: ServiceContext, *, has_done: bool) -> _Group:
    """Classifies a slot whose only live task needs no action or timer, apart from a possible update."""
    service = context.service
    if has_canary(service) or has_paused_update(service):
        return _group_while_paused(task, context)
    if has_running_update(service):
        return _group_while_rolling(task, history, context, has_done=has_done)
    if not belongs_to(task, service):
        return _Group.CHANGED
    if has_lasted(task, service, context.now_ms):
        return _Group.DONE
    return _Group.CHANGED if task.restart_count else _Group.QUEUED  # the evaluation must see each crash


def _group_while_paused(task: Task, context: ServiceContext) -> _Group:
    service = context.service
    if not task_states.is_serving(task) or _is_in_delay(task, context):
        return _Group.CHANGED
    if belongs_to(task, service.previous) and task.spec_version != service.spec_version:
        return _Group.QUEUED
    # A canary must stay in the sample, or a second one would be started.
    return _Group.CHANGED if has_canary(service) else _Group.DONE


def _group_while_rolling(task: Task, history: Sequence[Task], context: ServiceContext, *, has_done: bool) -> _Group:
    service = context.service
    has_failed = any(task_states.has_failed(other) and other.spec_version == service.spec_version for other in history)
    if has_failed or not task_states.is_serving(task):
        return _Group.CHANGED  # the update counts its failed slots, and those in flight
    if task.spec_version != service.spec_version:
        return _Group.QUEUED
    if task.spec.placement != service.spec.task.placement:
        # A task that may stay on its node gets the new placement at once, without waiting for its batch.
        return _Group.CHANGED if _may_stay(task, context) else _Group.QUEUED
    # A DONE slot tells the update that its first batch has passed, so the first such slot must complete its monitoring
    # period.
    has_passed = has_done or context.now_ms >= monitored_until_ms(task, service, context.heartbeats)
    return _Group.DONE if has_passed and not _is_in_delay(task, context) else _Group.CHANGED


def _group_in_job(slot: Slot, tasks: Sequence[Task], context: ServiceContext) -> _Group:
    live = _live(tasks)
    is_scaled_away = isinstance(slot, int) and slot > context.service.spec.mode.replicated_job.total_completions
    if is_scaled_away:
        return _Group.CHANGED if tasks else _Group.FORGOTTEN
    run = current_run(context.service, tasks).get(slot)
    if run is None:
        # A slot with nothing but stopped tasks of earlier runs is as good as empty.
        is_empty = not live and all(map(task_states.is_stopped, tasks))
        return _Group.FORGOTTEN if is_empty and not _is_eligible_node(slot, context) else _Group.CHANGED
    if run.state is SlotState.ACTIVE and len(live) == 1:
        can_rest = _can_rest(run.task, context) and not run.task.restart_count  # the evaluation must see each crash
        return _Group.QUEUED if can_rest else _Group.CHANGED
    if run.state is SlotState.COMPLETED and not live:
        return _Group.DONE
    if run.state is SlotState.FAILED and not live:
        return _Group.FAILED
    return _Group.CHANGED


def _is_in_delay(task: Task, context: ServiceContext) -> bool:
    """Returns whether the rolling update's `delay`, counted from the time this task came up, is still running."""
    return context.now_ms < update_progress.up_since_ms(task) + effective_config(context.service).delay_ms


def _is_eligible_node(slot: Slot, context: ServiceContext) -> bool:
    node = context.nodes.get(str(slot))
    return node is not None and is_eligible(context.service, node)


def _may_stay(task: Task, context: ServiceContext) -> bool:
    return meets_placement(Requirements.from_task(Task(spec=context.service.spec.task)), context.nodes[task.node_id])


def _is_given_up(tasks: Sequence[Task], service: Service) -> bool:
    """Returns whether a slot was removed by scaling down and will not be filled again, so that it can be ignored."""
    is_removed = all(
        task.desired_state == task_states.REMOVE and task.status.state not in EXIT_STATES for task in tasks
    )
    return is_removed and tasks[0].slot > desired_replicas(service)


def _live(tasks: Iterable[Task]) -> list[Task]:
    return list(filter(task_states.should_run, tasks))


def _can_rest(task: Task, context: ServiceContext) -> bool:
    """Returns whether the orchestrator needs no action and no timer for a live task, other than to update it."""
    if task.desired_state != task_states.RUNNING or task.status.state > task_states.RUNNING:
        return False  # The task has to be started or replaced.
    if task.graceful_replacement_since_unix_ms or is_moving(task):
        return False
    if task_states.awaits_limits(task) or task_states.limits_error(task):
        return False
    placement = context.service.spec.task.placement
    if placement.max_replicas_per_node and task.spec.placement != placement:
        return False  # Whether the task may stay on its node depends on the other slots.
    eviction = context.eviction_of(task)
    return not eviction.reason and not eviction.grace_end_ms

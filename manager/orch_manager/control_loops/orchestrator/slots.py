"""Decides which tasks of a service to create, start and stop. The logic is pure and accepts any set of tasks.

The rules follow SwarmKit (manager/orchestrator/replicated, /global, /restart, /update):

- A slot has one live task. In a start-first update or drain, the old task stays until the new one is running.
  Unlike in SwarmKit, it may stay longer in an update's first batch (`releases.slots.takeover_time_ms`).
- A task is shut down and replaced in one write if it exits, or if its node is removed, drained, or down for longer than
  the service's grace period.
- A new task waits in READY until its delay has passed and the slot's old tasks have stopped (`restart.stop_wait_ms`).
- Scaling down first removes tasks that are not running, then tasks on the most crowded nodes.
- `releases.slots.revision_for` decides which revision a new task gets, and may hold it back.
- A global service has one slot per eligible node. Its tasks never move: they stop when the node becomes ineligible and
  are recreated when it qualifies again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from functools import cached_property
from itertools import count, filterfalse, islice

from orch_manager.control_loops.orchestrator import handover, stable_version
from orch_manager.control_loops.orchestrator.decisions import (
    Action,
    Create,
    Decisions,
    ServiceContext,
    SetDesired,
    SetHandover,
)
from orch_manager.control_loops.orchestrator.node_drain import eviction_reason
from orch_manager.control_loops.scheduler.filters import Requirements, meets_placement
from orch_manager.releases.slots import (
    Reach,
    candidate_slots,
    is_held,
    is_in_first_batch,
    is_lost,
    revision_for,
    serving_service,
    shares_slots,
    takeover_time_ms,
)
from orch_manager.state import task_states
from orch_manager.state.volume_copies import stays_with_volumes
from orch_model.services import restart
from orch_model.services.canary import has_canary
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import Slot, concurrent_tasks, is_global, slot_of
from orch_model.services.moves import ARRIVING, LEAVING
from orch_model.services.releases import is_paused_by_failure
from orch_model.services.revisions import AnyRevision, belongs_to, is_waiting
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.types_pb2 import UPDATE_STATE_PAUSED, RestartPolicy


class Slots:
    """The tasks of a service, grouped by slot."""

    def __init__(self, context: ServiceContext) -> None:
        #: The stored service. That of `context` lacks its candidate while that waits.
        self.service = context.service
        if is_waiting(self.service):
            context = replace(context, service=serving_service(self.service))
        self.context = context
        self.spec, self.version = context.service.spec, context.service.spec_version
        #: The eligible nodes of a global service, or None for other modes.
        self.nodes: dict[str, None] | None = None
        self.desired_count = desired_replicas(context.service)
        if is_global(context.service):
            self.nodes = dict.fromkeys(eligible_nodes(context.service, context.nodes))
            self.desired_count = len(self.nodes) + len(context.resting)
        self.all: dict[Slot, list[Task]] = {}
        self.live: dict[Slot, list[Task]] = {}
        for task in context.tasks:
            slot = slot_of(task)
            self.all.setdefault(slot, []).append(task)
            if task_states.should_run(task):
                self.live.setdefault(slot, []).append(task)
        #: The slots that run the new version while its update is held. None if all of them should.
        self.updated: set[Slot] | None = None
        if is_held(context.service):
            usable = {*self.live, *range(1, self.desired_count + 1)} if self.nodes is None else self.nodes
            tasks = {slot: self.all.get(slot, ()) for slot in filterfalse(context.resting.__contains__, usable)}
            self.updated = candidate_slots(context.service, tasks, self.desired_count)

    @cached_property
    def _reach(self) -> Reach:
        context = self.context
        is_first = not context.resting_done and is_in_first_batch(self.service, context.tasks, context.now_ms)
        return Reach(self.all, self.updated, is_first)

    def revision_for(self, slot: Slot) -> AnyRevision | None:
        """Returns the revision of a slot's next task, or None if it gets none for now."""
        revision = revision_for(slot, self.service, self._reach)
        if revision is None or revision is self.service or is_waiting(self.service):
            return revision
        # A global service may have a node that only its candidate can use.
        node = self.context.nodes.get(slot) if isinstance(slot, str) else None
        return self.service if node and first_violated(constraints_of(revision.spec.task), node) else revision

    def takeover_time_ms(self, task: Task) -> int:
        """Returns when a running task displaces the outdated one of its slot."""
        if not shares_slots(self.service) or not belongs_to(task, self.service) or task.id in self.deferred:
            return 0
        if self.updated is None:  # the rollout is under way, so one task that has passed speaks for all
            return self._first_takeover_ms
        return self._own_takeover_ms(task)

    @cached_property
    def _first_takeover_ms(self) -> int:
        if self.context.resting_done:
            return 0
        new = (task for task in self.context.tasks if task_states.is_serving(task) and belongs_to(task, self.service))
        return min(map(self._own_takeover_ms, new), default=0)

    def _own_takeover_ms(self, task: Task) -> int:
        return takeover_time_ms([task, *self.context.sharer_tasks.get(slot_of(task), ())], self.service)

    def is_stable(self, slot: Slot) -> bool:
        """Returns whether a held rollout leaves a slot to the stable revision."""
        return self.updated is not None and self.revision_for(slot) is not self.service

    def version_of(self, slot: Slot) -> int:
        """Returns the `spec_version` of a slot's next task."""
        return (self.revision_for(slot) or self.context.service).spec_version

    def restart_policy(self, slot: Slot) -> RestartPolicy:
        """Returns the policy that decides whether a slot gets a next task. A rollout may be meant to correct it."""
        return (self.service.previous.spec if self.is_stable(slot) else self.spec).task.restart

    def name(self, slot: Slot) -> str:
        """Returns a display name, such as "slot 3" or "node worker-1"."""
        if isinstance(slot, int):
            return f"slot {slot}"
        node = self.context.nodes.get(slot)
        return f"node {(node.description.hostname if node else '') or slot}"

    def is_outdated(self, task: Task) -> bool:
        """Returns whether a task needs updating to the version of its slot."""
        if self.updated is not None and self.is_stable(slot_of(task)):
            return task.spec_version != self.context.service.previous.spec_version
        if task.spec_version != self.version or task_states.limits_error(task):
            return True
        return task.id in self.misplaced

    @cached_property
    def misplaced(self) -> set[str]:
        """IDs of the live tasks whose node no longer satisfies the placement or exceeds the per-node task limit."""
        placement = self.spec.task.placement
        live = [task for tasks in self.live.values() for task in tasks]
        changed = [task for task in live if task.spec.placement != placement]
        if not changed:
            return set()
        requirements = Requirements.from_task(Task(spec=self.spec.task))
        remaining = Counter(task.node_id for task in live if task.spec.placement == placement)
        moving = set()
        for task in sorted(changed, key=lambda task: (task.spec_version != self.version, task.slot, task.id)):
            node = self.context.nodes.get(task.node_id)
            is_full = 0 < placement.max_replicas_per_node <= remaining[task.node_id]
            if node is None or is_full or not meets_placement(requirements, node):
                moving.add(task.id)
            else:
                remaining[task.node_id] += 1
        return moving

    @cached_property
    def deferred(self) -> dict[str, int]:
        """The tasks that must leave their node but keep serving for now: by ID, the time at which that ends."""
        return handover.evictions_to_defer(self.context, self.all)

    def is_replaceable(self, task: Task) -> bool:
        """Returns whether a live task only holds its slot until a newer one takes over."""
        return task.id in self.deferred or self.is_outdated(task)

    def stopping(self, slot: Slot, shut_down: set[str]) -> list[Task]:
        """Returns the slot's stopping tasks on reachable nodes, including those shut down in this round."""
        return [
            task
            for task in self.all.get(slot, ())
            if (not task_states.should_run(task) or task.id in shut_down)
            and not task_states.is_stopped(task)
            and task_states.node_is_up(self.context.nodes.get(task.node_id))
        ]

    def accepts_new_task(self, slot: Slot) -> bool:
        """Returns whether a slot accepts a new task. A global slot on a paused node, for example, does not."""
        return self.nodes is None or slot in self.nodes

    def is_exhausted(self, slot: Slot) -> bool:
        """Returns whether the slot's last task has exited and the restart policy allows no replacement."""
        last = task_states.newest(self.all.get(slot, ()))
        if (
            last is None
            or slot in self.live
            or last.desired_state != task_states.SHUTDOWN
            or last.spec_version != self.version_of(slot)
            or last.status.state not in (task_states.COMPLETE, task_states.FAILED, task_states.REJECTED)
        ):
            return False
        if self.nodes is None:
            return True
        # The task may have exited while its node was unreachable, before the policy was consulted.
        policy = self.restart_policy(slot)
        return not restart.decide_restart(last, self.all[slot], policy, last.status.timestamp_unix_ms).restart


def desired_replicas(service: Service) -> int:
    """Returns the desired task count of a replicated service."""
    if service.pending_delete or service.idle_since_unix_ms:
        return 0
    return concurrent_tasks(service.spec)


def eligible_nodes(service: Service, nodes: Mapping[str, Node]) -> list[str]:
    """Returns the IDs of the nodes that accept tasks and satisfy a global service's constraints."""
    return [] if service.pending_delete else sorted(node.id for node in nodes.values() if is_eligible(service, node))


def is_eligible(service: Service, node: Node) -> bool:
    """Returns whether a node accepts tasks and satisfies a service's constraints."""
    constraints = constraints_of(service.spec.task)
    return not task_states.unschedulable_reason(node) and not first_violated(constraints, node)


def target_nodes(context: ServiceContext) -> set[str]:
    """Returns a global service's eligible nodes, plus those that keep their task but accept no new one."""
    occupied = {
        task.node_id
        for task in context.tasks
        if task_states.should_run(task)
        and not eviction_reason(task, context)[0]
        and not _constraint_problem(task, context)
    }
    return occupied.union(eligible_nodes(context.service, context.nodes))


def _constraint_problem(task: Task, context: ServiceContext) -> str:
    """Returns why a global task's node violates the service's current constraints, or an empty string."""
    node = context.nodes.get(task.node_id)
    broken = first_violated(constraints_of(context.service.spec.task), node) if node is not None else ""
    return f"node {node.description.hostname or node.id} does not meet {broken}" if node is not None and broken else ""


def without_stable_tasks(context: ServiceContext) -> ServiceContext:
    """Returns the part of a service that its update acts on, without what `stable_version` splits off."""
    return _split(context)[1]


def _split(context: ServiceContext) -> tuple[ServiceContext | None, ServiceContext]:
    if not (has_canary(context.service) or stable_version.changes_nodes(context.service)):
        return None, context
    return stable_version.split(context, Slots(context).desired_count)


def decide(context: ServiceContext) -> Decisions:
    """Returns the next actions for a service, except for those that `rolling_update.decide` chooses."""
    stable, rest = _split(context)
    slots = Slots(rest)
    decisions = _decide(slots)
    if stable is not None:
        if stable_version.has_additional_canaries(context.service, slots.desired_count):
            # A pause leaves a slot without a canary to the stable revision, which has a task there already.
            decisions.actions = [
                each for each in decisions.actions if not (isinstance(each, Create) and each.is_stable)
            ]
        own = _decide(Slots(stable))
        decisions.actions += own.for_stable_revision().actions
        if own.wake_ms is not None:
            decisions.wake_at(own.wake_ms)
    return decisions


def _decide(slots: Slots) -> Decisions:
    decisions = Decisions()
    replaced = _replace_exited(slots, decisions)
    _stop_duplicates(slots, decisions, replaced)
    start_ready_tasks(slots, decisions, replaced)
    _track_handovers(slots, decisions, replaced)
    if slots.nodes is None:
        _match_count(slots, decisions)
    else:
        _match_nodes(slots, slots.nodes, decisions)
    for position, action in enumerate(decisions.actions):
        if isinstance(action, Create) and _awaits_old_task(slots, action.slot, replaced):
            decisions.actions[position] = replace(action, desired_state=task_states.READY)
    return with_versions(slots, decisions)


def _awaits_old_task(slots: Slots, slot: Slot, shut_down: set[str]) -> bool:
    """Returns whether a new task starts only once the slot's old one has stopped. In a handover, it cannot wait."""
    if not slots.stopping(slot, shut_down):
        return False
    return not any(task.id in slots.deferred and task.id not in shut_down for task in slots.live.get(slot, ()))


def with_versions(slots: Slots, decisions: Decisions) -> Decisions:
    """Gives each new task the revision of its slot, and drops those of the slots that have none."""
    actions: list[Action] = []
    for action in decisions.actions:
        if not isinstance(action, Create) or (revision := slots.revision_for(action.slot)) is slots.service:
            actions.append(action)
        elif revision is not None and not revision.has_completed:
            actions.append(replace(action, is_stable=True))
    decisions.actions = actions
    return decisions


# ---- tasks that ended or lost their node -------------------------------------------------------------


def _replace_exited(slots: Slots, decisions: Decisions) -> set[str]:
    """Shuts down exited and evicted tasks, and replaces them if the policy allows. Returns their IDs."""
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
            last, why = max(leaving, key=lambda pair: (not slots.is_outdated(pair[0]), pair[0].meta.created_at_unix_ms))
            create, reason = replacement(slots, slot, last, why)
        decisions.actions += [SetDesired(task, task_states.SHUTDOWN, why or reason) for task, why in leaving]
        if create is not None:
            decisions.actions.append(create)
        if not is_surplus:
            decisions.actions += _stand_ins(slots, slot, leaving)
    return shut_down


def _leaving_tasks(slots: Slots, live: list[Task], decisions: Decisions) -> Iterator[tuple[Task, str]]:
    """Yields the tasks to shut down now, with the reason unless they have exited. Sets timers for others."""
    context = slots.context
    for task in live:
        problem, recheck_ms = eviction_reason(task, context)
        if task_states.is_terminal(task):
            may_repeat = not slots.is_outdated(task) or (
                shares_slots(slots.service) and belongs_to(task, slots.service.previous)
            )
            if may_repeat and task_states.is_delayed(task, context.now_ms):
                # It was rejected while being prepared in advance. The restart delay still applies.
                decisions.wake_at(task.not_before_unix_ms)
            elif task.status.state == task_states.SHUTDOWN:  # its node has stopped it, so it has not failed
                yield task, problem
            else:
                yield task, ""
        elif task.id in slots.deferred:
            decisions.wake_at(slots.deferred[task.id])
        elif problem:
            yield task, problem
        elif recheck_ms:
            decisions.wake_at(recheck_ms)


def _is_surplus(slots: Slots, slot: Slot) -> bool:
    if slots.nodes is None:
        return len(slots.live) + len(slots.context.resting) > slots.desired_count
    # Global tasks do not move. `_match_nodes` creates a new one when the node is eligible again.
    return slot not in slots.nodes


def _stand_ins(slots: Slots, slot: Slot, leaving: list[tuple[Task, str]]) -> Iterator[Create]:
    """Replaces the old task of a start-first rollout. The slot stays stable until the candidate takes over."""
    if not shares_slots(slots.service) or is_lost(slot, slots.service):
        return
    new = [task for task in slots.live[slot] if belongs_to(task, slots.service)]
    serving = filter(task_states.is_serving, new)
    has_taken_over = any(slots.takeover_time_ms(task) <= slots.context.now_ms for task in serving)
    if not new or has_taken_over or slots.is_stable(slot):
        return
    for task, why in leaving:
        if not belongs_to(task, slots.service):
            create, _ = _restart(slots, task, why, slots.service.previous.spec.task.restart)
            if create is not None:
                yield replace(create, is_stable=True)


def _is_paused(slots: Slots) -> bool:
    return slots.updated is not None and slots.context.service.update_status.state == UPDATE_STATE_PAUSED


def replacement(slots: Slots, slot: Slot, task: Task, why: str) -> tuple[Create | None, str]:
    """Returns the successor of a task that has ended or is moved (`why`), if it gets one, and the reason."""
    create, reason = _restart(slots, task, why, slots.restart_policy(slot))
    if create is not None and not why and task.spec_version != slots.version_of(slot):
        return Create(slot, "replaces a finished task of an older version"), reason
    return create, reason


def _restart(slots: Slots, task: Task, why: str, policy: RestartPolicy) -> tuple[Create | None, str]:
    context, slot = slots.context, slot_of(task)
    decision = restart.decide_restart(task, slots.all[slot], policy, context.now_ms)
    if not decision.restart:
        return None, f"not restarted: {decision.reason}"
    if why:
        # The task is being moved and has not failed, so no delay or backoff applies.
        return Create(slot, f"replaces a task: {why}"), why
    if not decision.delay_ms:
        return Create(slot, f"replaces: {decision.reason}", restart_count=decision.count), decision.reason
    until = context.now_ms + decision.delay_ms
    message = f"starts in {decision.delay_ms / 1000:g} s: {decision.reason}"
    return Create(slot, message, task_states.READY, until, decision.count), decision.reason


# ---- two live tasks in one slot ----------------------------------------------------------------------


def _stop_duplicates(slots: Slots, decisions: Decisions, shut_down: set[str]) -> None:
    """Keeps one live task per slot. With start-first, the old task stays until the new one takes over."""

    def rank(task: Task) -> tuple[bool, bool, int, int, str]:
        stays, progress = task.id not in slots.deferred, 0 if task_states.is_terminal(task) else task.status.state
        return stays, not slots.is_outdated(task), progress, -task.meta.created_at_unix_ms, task.id

    for live in slots.live.values():
        left = [task for task in live if task.id not in shut_down]
        if len(left) < 2 or {task.move.state for task in left} == {LEAVING, ARRIVING}:  # see `moves`
            continue
        best, *others = sorted(left, key=rank, reverse=True)
        for other in others:
            is_older = other.id in slots.deferred or (slots.is_outdated(other) and not slots.is_outdated(best))
            if is_older and (best.status.state != task_states.RUNNING or _is_last_stable(slots, other)):
                continue
            if is_older and slots.is_outdated(other) and slots.context.now_ms < slots.takeover_time_ms(best):
                if is_paused_by_failure(slots.service):  # it would get requests between its crashes
                    decisions.actions.append(SetDesired(best, task_states.SHUTDOWN, "its update has failed"))
                    shut_down.add(best.id)
                    break
                decisions.wake_at(slots.takeover_time_ms(best))
                continue
            decisions.actions.append(SetDesired(other, task_states.SHUTDOWN, "another task has taken its slot"))
            shut_down.add(other.id)


def _is_last_stable(slots: Slots, task: Task) -> bool:
    """Returns whether the canaries would get all requests without a task, as they would just after scaling up."""
    service = slots.context.service
    if not has_canary(service) or task.spec_version != service.previous.spec_version or task.id in slots.deferred:
        return False
    others = [other for slot, live in slots.live.items() if slots.is_stable(slot) for other in live]
    return slots.desired_count > 1 and task_states.is_serving(task) and not any(map(task_states.is_serving, others))


def _track_handovers(slots: Slots, decisions: Decisions, shut_down: set[str]) -> None:
    """Marks the tasks that wait for another to take over, and creates the replacements of a start-first drain."""
    context = slots.context
    replaced = {action.slot for action in decisions.actions if isinstance(action, Create)}
    for slot, live in slots.live.items():
        left = [task for task in live if task.id not in shut_down]
        has_successor = len(left) > 1 or slot in replaced
        has_outdated = len(left) > 1 and any(map(slots.is_outdated, left))
        for task in left:
            is_deferred = task.id in slots.deferred
            is_successor = task.move.state == ARRIVING or (has_outdated and not slots.is_outdated(task))
            is_active = is_deferred or (has_successor and task_states.is_serving(task) and not is_successor)
            if is_active != bool(task.handover_since_unix_ms):
                decisions.actions.append(SetHandover(task, is_active))
            if is_deferred and not has_successor and handover.drains_start_first(context):
                decisions.actions.append(Create(slot, f"replaces a task: {eviction_reason(task, context)[0]}"))


# ---- tasks that wait in READY ------------------------------------------------------------------------


def start_ready_tasks(slots: Slots, decisions: Decisions, shut_down: set[str]) -> None:
    """Lets waiting tasks run once their delay has passed and the slot's old task has stopped."""
    context = slots.context
    for slot, live in slots.live.items():
        for task in live:
            if task.desired_state >= task_states.RUNNING or task.id in shut_down:
                continue
            if task.not_before_unix_ms > context.now_ms:
                decisions.wake_at(task.not_before_unix_ms)
                continue
            since_ms = max(
                task.meta.created_at_unix_ms or context.now_ms, task.not_before_unix_ms, context.leader_since_ms
            )
            old = slots.stopping(slot, shut_down)
            give_up_waiting_ms = max((since_ms + restart.stop_wait_ms(other) for other in old), default=0)
            if context.now_ms < give_up_waiting_ms:
                decisions.wake_at(give_up_waiting_ms)
                continue
            decisions.actions.append(SetDesired(task, task_states.RUNNING, "ready to start"))


# ---- the number of slots -----------------------------------------------------------------------------


def _match_nodes(slots: Slots, nodes: Iterable[str], decisions: Decisions) -> None:
    """Creates missing tasks on eligible nodes, and stops tasks on nodes that no longer qualify."""
    replaced = {action.slot for action in decisions.actions if isinstance(action, Create)}
    for node_id in nodes:
        if node_id in slots.live or node_id in replaced or slots.is_exhausted(node_id):
            continue
        decisions.actions.append(Create(node_id, "created"))
    for live in slots.live.values():
        reason = _constraint_problem(live[0], slots.context)
        if reason:
            decisions.actions += [SetDesired(task, task_states.SHUTDOWN, reason) for task in live]


def _match_count(slots: Slots, decisions: Decisions) -> None:
    desired = slots.desired_count
    replaced = {action.slot for action in decisions.actions if isinstance(action, Create)}
    # A slot whose task has exited and will not be restarted still counts as occupied.
    occupied = {*slots.live, *replaced, *filter(slots.is_exhausted, slots.all), *slots.context.resting}
    if len(occupied) > desired:
        _remove_slots(slots, decisions, set(_slots_to_remove(slots, occupied)[: len(occupied) - desired]))
        return
    free = islice(
        filterfalse(occupied.__contains__, count(1)), min(desired - len(occupied), slots.context.most_created)
    )
    decisions.actions += [Create(slot, "created") for slot in free]


def _slots_to_remove(slots: Slots, occupied: set[Slot]) -> list[Slot]:
    """Returns the slots in the order in which scaling down removes them.

    Slots without a running task go first, then outdated ones, then those on the most crowded nodes, highest first.
    Canaries are left out.
    """
    if stays_with_volumes(slots.spec.task):
        # Scaling up fills the lowest slots first, so keep those slots and their volumes in use.
        return sorted(occupied, reverse=True)
    if slots.updated and not _is_paused(slots):
        occupied = occupied - slots.updated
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
        per_node[node_of[slot]] -= 1  # as crowded as the node is once this slot has gone
    stopped = sorted(occupied.difference(node_of), reverse=True)
    return stopped + [slot for *_, slot in sorted(ranks, reverse=True)]


def _remove_slots(slots: Slots, decisions: Decisions, removed: set[Slot]) -> None:
    decisions.actions = [
        action
        for action in decisions.actions
        if not (isinstance(action, Create) and action.slot in removed)
        and not (isinstance(action, SetDesired) and slot_of(action.task) in removed)
    ]
    reason = "the service is idle" if slots.service.idle_since_unix_ms else "the service was scaled down"
    for slot in sorted(removed):
        decisions.actions += [
            SetDesired(task, task_states.REMOVE, reason)
            for task in slots.all.get(slot, ())
            if task.desired_state < task_states.REMOVE
        ]

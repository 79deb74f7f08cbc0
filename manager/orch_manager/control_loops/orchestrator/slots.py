"""What one service needs done: pure, from any soup of tasks.

Rules (SwarmKit: manager/orchestrator/replicated, /global, /restart, /update):
- a slot holds one live task, but for a start-first update, where old and new run together until the new one runs;
- a task that ended, or whose node is gone, drained, or down for longer than the service's grace, is set to SHUTDOWN and
  replaced in one write;
- a new task waits in READY until its delay has passed and the slot's old tasks have stopped (`restart.stop_wait_ms`);
- scaling down removes what does not run first, then what crowds a node;
- while a service waits for another one it has no further tasks; those that it has are looked after;
- a global service has a slot per node that takes tasks and meets its constraints. Its tasks never move: they end with
  their node's suitability, and come again with it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from orch_manager import task_states as states
from orch_manager.control_loops.scheduler.constraints import first_broken
from orch_manager.control_loops.scheduler.filters import Requirements, meets_placement
from orch_manager.control_loops.scheduler.volumes import stays_with_volumes
from orch_model import restart
from orch_model.modes import Slot, concurrent_tasks, is_global, slot_of
from orch_proto.objects_pb2 import Node, NodeState, Service, Task
from orch_proto.specs_pb2 import NodeAvailability, ServiceSpec
from orch_proto.types_pb2 import TaskState


@dataclass(frozen=True, slots=True)
class Create:
    """Make a task of the service as it is now."""

    slot: Slot
    reason: str
    desired_state: TaskState.ValueType = states.RUNNING
    not_before_ms: int = 0
    restart_count: int = 0


@dataclass(frozen=True, slots=True)
class SetDesired:
    """Change what is wanted of a task."""

    task: Task
    desired_state: TaskState.ValueType
    reason: str


@dataclass(frozen=True, slots=True)
class SetLimits:
    """Give a running task the limits of the service as it is now."""

    task: Task


@dataclass(frozen=True, slots=True)
class SetPlacement:
    """Give the service's new placement to a task whose node already meets it."""

    task: Task


Action = Create | SetDesired | SetLimits | SetPlacement


@dataclass(slots=True)
class Decisions:
    """What is to be done now, and when to look again without any change."""

    actions: list[Action] = field(default_factory=list)
    wake_ms: int | None = None

    def wake_at(self, at_ms: int) -> None:
        """Look again at this time, or earlier."""
        self.wake_ms = at_ms if self.wake_ms is None else min(self.wake_ms, at_ms)


@dataclass(frozen=True, slots=True)
class Situation:
    """All that a decision on one service looks at."""

    service: Service
    tasks: Sequence[Task]
    nodes: Mapping[str, Node]
    now_ms: int
    #: When this leader took over. Time before that does not count against a task: it may be a clock difference.
    leading_since_ms: int = 0
    #: Another memory limit then needs new tasks, because the scheduler enforces the quota.
    has_memory_quota: bool = False


class Slots:
    """The tasks of a service by slot, sorted into what is live, ended and outdated."""

    def __init__(self, situation: Situation) -> None:
        self.situation = situation
        #: The version that tasks are to stand for: the newest, or the one before while that waits for other services.
        self.spec, self.version = version_in_force(situation.service)
        #: Of a global service: the nodes that are to run it now.
        self.nodes = nodes_for(situation.service, situation.nodes) if is_global(situation.service) else None
        self.wanted = wanted_replicas(situation.service) if self.nodes is None else len(self.nodes)
        self.all: dict[Slot, list[Task]] = {}
        self.live: dict[Slot, list[Task]] = {}
        for task in situation.tasks:
            slot = slot_of(task)
            self.all.setdefault(slot, []).append(task)
            if states.is_wanted(task):
                self.live.setdefault(slot, []).append(task)

    def name(self, slot: Slot) -> str:
        """For people: "slot 3", or "node worker-1"."""
        if isinstance(slot, int):
            return f"slot {slot}"
        node = self.situation.nodes.get(slot)
        return f"node {(node.description.hostname if node else '') or slot}"

    def is_outdated(self, task: Task) -> bool:
        """True when a task does not stand for the version in force."""
        if task.spec_version != self.version or states.refused_limits(task):
            return True
        return task.id in self.misplaced

    @cached_property
    def misplaced(self) -> set[str]:
        """Ids of the live tasks that a changed placement moves: their node does not meet it, or has too many."""
        placement = self.spec.task.placement
        live = [task for tasks in self.live.values() for task in tasks]
        changed = [task for task in live if task.spec.placement != placement]
        if not changed:
            return set()
        demand = Requirements.of(Task(spec=self.spec.task))
        staying = Counter(task.node_id for task in live if task.spec.placement == placement)
        moving = set()
        for task in sorted(changed, key=lambda task: (task.spec_version != self.version, task.slot, task.id)):
            node = self.situation.nodes.get(task.node_id)
            is_full = 0 < placement.max_replicas_per_node <= staying[task.node_id]
            if node is None or is_full or not meets_placement(demand, node):
                moving.add(task.id)
            else:
                staying[task.node_id] += 1
        return moving

    def stopping(self, slot: Slot, given_up: set[str]) -> list[Task]:
        """Returns the slot's unwanted tasks that may still run on a reachable node, including those just given up."""
        return [
            task
            for task in self.all.get(slot, ())
            if (not states.is_wanted(task) or task.id in given_up)
            and not states.is_stopped(task)
            and states.node_is_up(self.situation.nodes.get(task.node_id))
        ]

    def takes_new(self, slot: Slot) -> bool:
        """False for a node that is paused, say: the global service's task there stays as it is."""
        return self.nodes is None or slot in self.nodes

    def is_exhausted(self, slot: Slot) -> bool:
        """True when the slot's last task ended by itself and its policy wants no other."""
        last = states.newest(self.all.get(slot, ()))
        if (
            last is None
            or slot in self.live
            or last.desired_state != states.SHUTDOWN
            or last.spec_version != self.version
            or last.status.state not in (states.COMPLETE, states.FAILED, states.REJECTED)
        ):
            return False
        if self.nodes is None:
            return True
        # It may have ended while its node was away, and nobody has asked the policy yet.
        policy = self.situation.service.spec.task.restart
        return not restart.decide_restart(last, self.all[slot], policy, last.status.timestamp_unix_ms).restart


def version_in_force(service: Service) -> tuple[ServiceSpec, int]:
    """What new tasks are made from: the specification and its version."""
    if service.waits_for and service.HasField("previous_spec"):
        return service.previous_spec, service.previous_spec_version
    return service.spec, service.spec_version


def wanted_replicas(service: Service) -> int:
    """How many tasks a replicated service is to have."""
    if service.pending_delete:
        return 0
    return concurrent_tasks(service.spec)


def nodes_for(service: Service, nodes: Mapping[str, Node]) -> list[str]:
    """The nodes that a global service has to have a task on, by id: those that take tasks and meet its constraints."""
    if service.pending_delete:
        return []
    constraints = tuple(service.spec.task.placement.constraints)
    return sorted(
        node.id for node in nodes.values() if not states.node_takes_tasks(node) and not first_broken(constraints, node)
    )


def meant_nodes(situation: Situation) -> set[str]:
    """The nodes that a global service is to run on: also those that keep its task and would take no new one."""
    keeping = {
        task.node_id
        for task in situation.tasks
        if states.is_wanted(task) and not node_trouble(task, situation)[0] and not _unsuitable(task, situation)
    }
    return keeping.union(nodes_for(situation.service, situation.nodes))


def _unsuitable(task: Task, situation: Situation) -> str:
    """Why a task of a global service is on the wrong node, as the service is now; empty when it is not."""
    node = situation.nodes.get(task.node_id)
    broken = first_broken(tuple(situation.service.spec.task.placement.constraints), node) if node is not None else ""
    return f"node {node.description.hostname or node.id} does not meet {broken}" if node is not None and broken else ""


def node_trouble(task: Task, situation: Situation) -> tuple[str, int]:
    """Why a task must leave its node (empty: it may stay), and when to ask again while a grace runs (0: no need)."""
    node = situation.nodes.get(task.node_id)
    if node is None:
        return "its node was removed" if task.node_id else "", 0
    name = node.description.hostname or node.id
    if node.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN:
        return f"node {name} is drained", 0
    if reason := node.description.stop_reason:
        # The disconnect grace is for tasks that may still be running. These are known to stop.
        return f"node {name} {states.stop_phrase(reason, is_down=not states.node_is_up(node))}", 0
    broken = first_broken(tuple(task.spec.placement.constraints), node)
    if broken:
        return f"node {name} no longer meets {broken}", 0
    if node.status.state == NodeState.NODE_STATE_DOWN:
        # The service's grace as it is now: people change it while a node is away.
        until = node.status.since_unix_ms + situation.service.spec.task.disconnect_grace_ms
        return (f"node {name} is down", 0) if situation.now_ms >= until else ("", until)
    return "", 0


def decide(situation: Situation) -> Decisions:
    """Everything but the choice of slots to update, which is `updating.decide`'s."""
    slots = Slots(situation)
    decisions = Decisions()
    replaced = _replace_ended(slots, decisions)
    _settle_doubles(slots, decisions, replaced)
    raise_ready(slots, decisions, replaced)
    if slots.nodes is None:
        _match_count(slots, decisions)
    else:
        _match_nodes(slots, slots.nodes, decisions)
    decisions.actions = [
        replace(action, desired_state=states.READY)
        if isinstance(action, Create) and slots.stopping(action.slot, replaced)
        else action
        for action in decisions.actions
    ]
    return decisions


# ---- tasks that ended or lost their node -----------------------------------------------------------


def _replace_ended(slots: Slots, decisions: Decisions) -> set[str]:
    """Sets ended tasks to SHUTDOWN, with a replacement where the policy wants one. Ids of the tasks given up."""
    situation, given_up = slots.situation, set()
    for slot, live in sorted(slots.live.items()):
        leaving: list[tuple[Task, str]] = []
        for task in live:
            if states.has_ended(task):
                if _is_early(task, situation.now_ms) and not slots.is_outdated(task):
                    # Rejected while it was prepared in advance: the delay is to be waited out all the same.
                    decisions.wake_at(task.not_before_unix_ms)
                else:
                    # A task that its node stopped has not failed.
                    was_stopped = task.status.state == states.SHUTDOWN
                    leaving.append((task, node_trouble(task, situation)[0] if was_stopped else ""))
                continue
            why, ask_again_ms = node_trouble(task, situation)
            if why:
                leaving.append((task, why))
            elif ask_again_ms:
                decisions.wake_at(ask_again_ms)
        if not leaving:
            continue
        given_up |= {task.id for task, _ in leaving}
        staying = [task for task in live if task.id not in given_up and not slots.is_outdated(task)]
        last = max(leaving, key=lambda pair: (not slots.is_outdated(pair[0]), pair[0].meta.created_at_unix_ms))
        # A task of a global service does not move: its node gets another one when it takes tasks (`_match_nodes`).
        surplus = len(slots.live) > slots.wanted if slots.nodes is None else slot not in slots.nodes
        create, reason = (None, "") if staying or surplus else _replacement(slots, slot, *last)
        for task, why in leaving:
            decisions.actions.append(SetDesired(task, states.SHUTDOWN, why or reason or "ended"))
        if create is not None:
            decisions.actions.append(create)
    return given_up


def _is_early(task: Task, now_ms: int) -> bool:
    return task.desired_state < states.RUNNING and task.not_before_unix_ms > now_ms


def _replacement(slots: Slots, slot: Slot, task: Task, why: str) -> tuple[Create | None, str]:
    situation = slots.situation
    policy = situation.service.spec.task.restart
    verdict = restart.decide_restart(task, slots.all[slot], policy, situation.now_ms)
    if not verdict.restart:
        return None, f"not restarted: {verdict.reason}"
    if why:
        # Moved, not failed: neither the delay nor the back-off applies.
        return Create(slot, f"replaces a task: {why}"), why
    if slots.is_outdated(task) and task.spec_version != slots.version:
        return Create(slot, "replaces an ended task of an older version"), verdict.reason
    if not verdict.delay_ms:
        return Create(slot, f"replaces: {verdict.reason}", restart_count=verdict.count), verdict.reason
    until = situation.now_ms + verdict.delay_ms
    message = f"starts in {verdict.delay_ms / 1000:g} s: {verdict.reason}"
    return Create(slot, message, states.READY, until, verdict.count), verdict.reason


# ---- two live tasks in one slot ---------------------------------------------------------------------


def _settle_doubles(slots: Slots, decisions: Decisions, given_up: set[str]) -> None:
    """Of several live tasks in a slot keeps one; an old version stays until the new one runs (start-first)."""
    for live in slots.live.values():
        left = [task for task in live if task.id not in given_up]
        if len(left) < 2:
            continue
        left.sort(
            key=lambda task: (not slots.is_outdated(task), task.status.state, -task.meta.created_at_unix_ms, task.id),
            reverse=True,
        )
        best = left[0]
        for other in left[1:]:
            if slots.is_outdated(other) and not slots.is_outdated(best) and best.status.state != states.RUNNING:
                continue
            decisions.actions.append(SetDesired(other, states.SHUTDOWN, "another task has taken its slot"))
            given_up.add(other.id)


# ---- tasks that wait in READY ------------------------------------------------------------------------


def raise_ready(slots: Slots, decisions: Decisions, given_up: set[str]) -> None:
    """Lets waiting tasks run once their delay has passed and the slot's old task has stopped."""
    situation = slots.situation
    for slot, live in slots.live.items():
        for task in live:
            if task.desired_state >= states.RUNNING or task.id in given_up:
                continue
            if task.not_before_unix_ms > situation.now_ms:
                decisions.wake_at(task.not_before_unix_ms)
                continue
            since_ms = max(
                task.meta.created_at_unix_ms or situation.now_ms, task.not_before_unix_ms, situation.leading_since_ms
            )
            old = slots.stopping(slot, given_up)
            give_up_waiting_ms = max((since_ms + restart.stop_wait_ms(other) for other in old), default=0)
            if situation.now_ms < give_up_waiting_ms:
                decisions.wake_at(give_up_waiting_ms)
                continue
            decisions.actions.append(SetDesired(task, states.RUNNING, "its turn has come"))


# ---- the number of slots -----------------------------------------------------------------------------


def _match_nodes(slots: Slots, nodes: Sequence[str], decisions: Decisions) -> None:
    """A task for every node that is to have one and has none, and none where the service is not wanted any more."""
    replaced = {action.slot for action in decisions.actions if isinstance(action, Create)}
    for node_id in () if slots.situation.service.waits_for else nodes:
        if node_id in slots.live or node_id in replaced or slots.is_exhausted(node_id):
            continue
        decisions.actions.append(Create(node_id, "created"))
    for live in slots.live.values():
        why = _unsuitable(live[0], slots.situation)
        if why:
            decisions.actions += [SetDesired(task, states.SHUTDOWN, why) for task in live]


def _match_count(slots: Slots, decisions: Decisions) -> None:
    wanted = slots.wanted
    replaced = {action.slot for action in decisions.actions if isinstance(action, Create)}
    # A slot whose task has just been found ended, and is not restarted, keeps its place: it is done.
    occupied: set[Slot] = set(slots.live) | replaced | {slot for slot in slots.all if slots.is_exhausted(slot)}
    if len(occupied) > wanted:
        _remove_slots(slots, decisions, occupied, len(occupied) - wanted)
        return
    if slots.situation.service.waits_for:
        return
    slot = 1
    for _ in range(wanted - len(occupied)):
        while slot in occupied:
            slot += 1
        occupied.add(slot)
        decisions.actions.append(Create(slot, "created"))


def _remove_slots(slots: Slots, decisions: Decisions, occupied: set[Slot], surplus: int) -> None:
    """Gives up whole slots: what does not run, then from the nodes with most of its tasks, then the highest."""
    per_node: Counter[str] = Counter()
    best: dict[Slot, Task] = {}
    for slot in occupied:
        live = slots.live.get(slot, ())
        if live:
            best[slot] = max(live, key=lambda task: (task.status.state == states.RUNNING, task.status.state))
            if best[slot].status.state == states.RUNNING:
                per_node[best[slot].node_id] += 1
    removed: set[Slot] = set()
    idle = sorted(
        (slot for slot in occupied if slot not in best or best[slot].status.state != states.RUNNING), reverse=True
    )
    # Scaling up fills the lowest slots, so those must be the ones whose volumes stayed in use.
    first_to_go = sorted(occupied, reverse=True) if stays_with_volumes(slots.spec.task) else idle
    removed.update(first_to_go[:surplus])
    while len(removed) < surplus:
        crowded = max(
            (slot for slot in occupied if slot not in removed), key=lambda slot: (per_node[best[slot].node_id], slot)
        )
        per_node[best[crowded].node_id] -= 1
        removed.add(crowded)
    decisions.actions = [
        action
        for action in decisions.actions
        if not (isinstance(action, Create) and action.slot in removed)
        and not (isinstance(action, SetDesired) and slot_of(action.task) in removed)
    ]
    service = slots.situation.service
    reason = "its service is being removed" if service.pending_delete else "the service was scaled down"
    for slot in sorted(removed):
        decisions.actions += [
            SetDesired(task, states.REMOVE, reason)
            for task in slots.all.get(slot, ())
            if task.desired_state < states.REMOVE
        ]
